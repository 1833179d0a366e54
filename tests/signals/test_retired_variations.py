"""The retired variations of an old flag cost no time and no sensitivity, but are guarded if they get traffic."""

import re

from benchmarks.error_rates.canaries.traffic import ZERO
from benchmarks.error_rates.comparison_alarms import FLAG as COMPARED
from contracts.durations import DAY, HOUR, MINUTE
from contracts.flags import load_contract
from signals.rules.detector import TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from signals.unit_values.observations import concatenate
from tests.support.steady_traffic import FLAG, harmed, steady
from unit_metrics.kernel.requests import Ending


def with_retired(text, *retired):
    """Return the only rule of a flag file that also has the variation `old`."""
    text = re.sub(r"  variations: \{", f"  retired: [{', '.join(retired)}]\n  variations: {{old: z, ", text)
    [detector] = detectors_of(load_contract(text, "flag.yaml"))
    return detector


def test_a_retired_variation_is_watched_while_it_has_traffic_or_an_open_signal():
    rule = with_retired(FLAG.replace("OPTIONS", "").replace("STATE", "canary"), "old", "candidate")
    observations = concatenate([*map(rule.observe, harmed(steady(), ending=Ending.FAILED).events())])
    first_minute = TimeRange(ZERO, ZERO + MINUTE)
    assert {series.variation for series in rule.watch(observations, first_minute)} == {"candidate"}

    [signal] = find_signal_changes(rule, observations, first_minute, {})
    next_day = TimeRange(ZERO + DAY, ZERO + DAY + HOUR)
    [ended] = find_signal_changes(rule, observations.at(observations.time < 0), next_day, {signal.scope: signal})
    assert (signal.ended, ended.ended is not None) == (None, True)


def test_retired_variations_do_not_make_a_comparison_stricter():
    text = COMPARED + "    worse: {metric: solved, worseBy: 0.03}"
    [first_release] = detectors_of(load_contract(text, "flag.yaml"))
    assert with_retired(text, "old").log_evidence_threshold == first_release.log_evidence_threshold
    assert with_retired(text).log_evidence_threshold > first_release.log_evidence_threshold
