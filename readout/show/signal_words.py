"""The words and figures of signals and backtests, the same on the terminal and on the page."""

from collections.abc import Mapping
from datetime import datetime
from pathlib import PurePath
from typing import Any, Final

from contracts.durations import Instant, format_duration
from contracts.text.formatting import amount, count_of
from contracts.times import parse_time
from readout import format as figures
from readout.format import capitalize_first
from signals.backtest.result import Backtest, RuleBacktest

Json = Mapping[str, Any]

_MAX_INCIDENTS: Final = 20


def moment(text: str) -> str:
    """Format an ISO time from the JSON, as in 6 January 14:05."""
    return figures.moment(datetime.fromisoformat(text))


def describe_end(signal: Json, now: Instant) -> str:
    """Say whether a signal's harm continues at `now`, or when it ended. The date is left out on its first day."""
    ended = signal["ended"]
    if ended is None or datetime.fromisoformat(ended).timestamp() * 1_000_000 > now:
        return "continues"
    first_day = figures.day(datetime.fromisoformat(signal["time"]))
    return f"ended {moment(ended).removeprefix(first_day).strip()}"


def headline(backtest: Backtest) -> str:
    """Say how many rules would have fired."""
    rules = backtest["rules"]
    names = [rule["name"] for rule in rules if rule["fired"]]
    if not names:
        return "No rule would have fired"
    return f"{names[0]} would have fired" if len(names) == 1 else f"{len(names)} of {len(rules)} rules would have fired"


def lead(backtest: Backtest) -> str:
    """Return the sentence below a backtest's headline, about the rules that would not have fired."""
    rules = backtest["rules"]
    file = PurePath(backtest["file"]).name
    if not any(rule["fired"] for rule in rules):
        unable = [rule["name"] for rule in rules if not could_fire(rule)]
        warning = f" Too few units to fire at all: {', '.join(unable)}." if unable else ""
        return f"This is how close each rule of {file} came.{warning}"

    not_fired = [rule for rule in rules if not rule["fired"]]
    quiet_count = sum(map(could_fire, not_fired))
    unable_count = len(not_fired) - quiet_count
    quiet_rules = f"{quiet_count or 'No'} other {'rule' if quiet_count == 1 else 'rules'}"
    unable_note = f", and {unable_count} could not fire" if unable_count else ""
    return f"{quiet_rules} of {file} stayed quiet{unable_note}."


def count_incidents(backtest: Backtest) -> str:
    """Say how many incidents a backtest's signals would have formed: "18 signals in 1 incident"."""
    signals = sum(len(incident["signal_ids"]) for incident in backtest["incidents"])
    return f"{count_of(signals, 'signal')} in {count_of(len(backtest['incidents']), 'incident')}"


def list_incidents(backtest: Backtest) -> list[str]:
    """Say when each incident of a backtest began and ended, and how many signals it had. Only the newest are listed."""
    lines = []
    for incident in backtest["incidents"][-_MAX_INCIDENTS:]:
        end = describe_end(incident, parse_time(backtest["until"]))
        signals = count_of(len(incident["signal_ids"]), "signal")
        lines.append(f"{moment(incident['time'])}, {end}: {signals} for {incident['variation'] or 'the whole flag'}")
    omitted = len(backtest["incidents"]) - len(lines)
    return [f"{count_of(omitted, 'earlier incident')}: see --json", *lines] if omitted else lines


def could_fire(rule: RuleBacktest) -> bool:
    """Return whether a rule ever had enough units."""
    return rule["most_units"] >= rule["minimum_units"]


def describe_firings(rule: RuleBacktest) -> str:
    """Say when a rule would have fired."""
    if fired := rule["fired"]:
        incidents = count_of(len({signal["incident_id"] for signal in fired}), "incident")
        first = moment(fired[0]["time"])
        return first if len(fired) == 1 else f"{first}, {len(fired)} times in {incidents}"
    return "never" if could_fire(rule) else "could not"


def verdict(rule: RuleBacktest) -> str:
    """Say when a rule would have fired or why it could not, and the strictest threshold that stays quiet."""
    if not could_fire(rule):
        return _explain_too_few_units(rule)
    threshold = strictest_quiet_threshold(rule)
    strictest = f"Strictest quiet threshold: {threshold}." if threshold else ""
    if not rule["fired"]:
        wait = capitalize_first(rule["shortage"]["text"]) if rule["shortage"] else ""
        return f"{wait} {strictest}".strip()

    first, *later = rule["fired"]
    later_note = f" There would have been {count_of(len(later), 'more signal')}." if later else ""
    return f"{moment(first['time'])}: {first['summary']}.{later_note} {strictest}".rstrip()


def _explain_too_few_units(rule: RuleBacktest) -> str:
    """Say how many units a rule lacked, and which setting would have given it enough."""
    if rule["shortage"]:
        return f"It could not fire: {rule['shortage']['text']}"
    if not rule["most_units"]:
        return "It could not fire: no units had a value for it."
    when = "" if rule["window_minutes"] else " at a full hour"  # a segment rule has no sliding window
    requirement = f"it needs {count_of(rule['minimum_units'], 'unit')} of a variation{when}"
    return f"It could not fire: {requirement}, and there were {rule['most_units']:,} at most."


def describe_worst_value(rule: RuleBacktest) -> str:
    """Say the worst value that a rule measured, its variation and the threshold. A rule on events has only a count."""
    value = rule["reached"]["value"]
    variation = rule["reached"]["variation"]
    if rule["measure"] == "events":
        return f"{value:g} by {variation}" if value else "none"
    prefix = f"{variation} " if variation and value else ""
    return f"{prefix}{amount(value, rule['measure'])}, threshold {amount(rule['limit'], rule['measure'])}"


def chart_title(rule: RuleBacktest) -> str:
    """Return what a rule's curves show, as in "Units that got a fallback, in each minute"."""
    minutes = rule["interval_minutes"]
    if minutes is None:
        return rule["title"]
    return f"{rule['title']}, {'in each minute' if minutes == 1 else f'per {minutes} minutes'}"


def describe_other_variations(rule: RuleBacktest, signal: Json) -> str:
    """Return the values that the other variations had when the signal was raised.

    Empty if the signal's summary already states control's rate. That rate covers a different time span, so the two
    figures would seem to contradict each other.
    """
    if "incident_control" in signal["evidence"]["numbers"]:
        return ""
    other_curves = [curve for curve in rule["curves"] if curve["variation"] not in {None, signal["variation"]}]
    latest_values = {  # points are in order of time, so each variation keeps its last value before the signal
        curve["variation"]: point["value"]
        for curve in other_curves
        for point in curve["points"]
        if point["at"] <= signal["time"] and point["value"] is not None
    }
    return ", ".join(f"{variation} {amount(value, rule['measure'])}" for variation, value in latest_values.items())


def count_severe_issues(counts: Json) -> str:
    """Say how often a severe issue was reported, as in "3 severe issues in 2 units"."""
    return f"{count_of(counts['reports'], 'severe issue')} in {count_of(counts['units'], 'unit')}"


def strictest_quiet_threshold(rule: RuleBacktest, separator: str = ", ") -> str:
    """Return the strictest threshold that would not have fired, as it is written in a flag file.

    A rule with several thresholds names each setting. The text is empty if no threshold would have been quiet.
    """
    settings = rule["quiet_settings"]
    if settings and all(setting["value"] for setting in settings):
        return separator.join(f"{setting['name']}: {setting['value']:g}" for setting in settings)

    threshold = rule["quiet"]
    if threshold is None:
        return ""
    if rule["measure"] == "relative":
        return f"{threshold * 100:g}%"
    return format_duration(round(threshold)) if rule["measure"] == "minutes" else f"{threshold:g}"
