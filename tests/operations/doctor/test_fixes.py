"""Each finding goes away when its fix is followed. Commands and values are taken from the doctor's own words."""

import random
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from contracts.durations import DAY, SECOND
from contracts.errors import ContractError, KafkaError
from contracts.flags import Contract, ContractBook, load_contract
from contracts.records import Record
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Split, Step
from contracts.times import format_time
from operations.doctor.diagnosis import run_checks
from operations.doctor.findings import EXPLANATIONS, DoctorFinding
from operations.doctor.sample import SampleLimits, take_sample
from pipeline.checks.retention_watch import known_shortfalls
from runtime.kafka.topic_checks import TopicDescription, topic_problems
from runtime.kafka.topic_reader import OffsetSpan
from runtime.settings import Settings
from sinks.storage import open_storage
from tests.support.doctor_faults import FAULTS, lost, no_false, renamed, to
from tests.support.doctor_traffic import (
    BEGIN,
    CONTRACT,
    HOUR,
    MINUTE,
    NOW,
    Fault,
    Sent,
    examined,
    examined_since,
    healthy,
    late,
    placed_by_murmur2,
    topics_of,
)
from tests.support.kafka.memory_reader import MemoryReader

pytestmark = pytest.mark.slow

TOPICS = ("exposures", "outcomes", "guardrails")
OTHER_FLAG = "flag: {key: other, type: string, variations: {control: a, candidate: b}}"


class LockedReader(MemoryReader):
    """Refuses to read."""

    def read(self, _spans: Mapping[tuple[str, int], OffsetSpan]) -> Iterator[tuple[str, int, Sequence[Record]]]:
        raise KafkaError("not authorized")


@dataclass(frozen=True)
class Site:
    """All that a user can change: the service, the flag files, the steps of a release, the topics and the settings."""

    faults: tuple[Callable[[Sent], Any], ...] = ()
    """What the service does to healthy events, in order. Each returns an event, several events, or None."""
    units: int = 300
    files: tuple[str, ...] = (CONTRACT.text, OTHER_FLAG)
    steps: tuple[Step, ...] = ()
    partitions: Mapping[str, int] = field(default_factory=lambda: dict.fromkeys(TOPICS, 3))
    configs: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    reader: type[MemoryReader] = MemoryReader
    settings: Mapping[str, str] = field(default_factory=dict)
    now: int = NOW

    def sending(self, fault: Callable[[Sent], Any]) -> Site:
        return replace(self, faults=(*self.faults, fault))

    def edited(self, pattern: str, text: str) -> Site:
        edited, count = re.subn(pattern, text, self.files[0])
        assert count
        return replace(self, files=(edited, *self.files[1:]))

    def after_step(self, kind: Any, share: float, at: int) -> Site:
        """Record a step of the release plan, as `evidence release` does."""
        file = load_contract(self.files[0], "route.yaml")
        moment = datetime.fromtimestamp(at / SECOND, UTC)
        names: Any = {"flag_key": file.flag_key, "experiment_key": file.experiment_key, "version": file.version}
        step = Step(
            number=len(self.steps) + 1,
            kind=kind,
            split=Split.of(share),
            status="verified",
            approved_at=moment,
            since=moment,
            by="ada",
            **names,
        )
        return replace(self, steps=(*self.steps, step))

    def findings(self, lake: Path) -> list[DoctorFinding]:
        files, errors = self._read_files()
        contracts = [PlannedFlag(file, self.steps).contract() if file.plan else file for file in files]
        settings = Settings.model_validate({"flags": lake / "flags", **self.settings})
        settings.flags.mkdir(exist_ok=True)
        (settings.flags / "route.yaml").write_text(self.files[0])

        described = {
            name: TopicDescription(name, name, {0: True}, {"cleanup.policy": "delete", **self.configs.get(name, {})})
            for name in (*TOPICS, "outcomes.dlq")
            if name in self.configs or name in TOPICS
        }
        sample = replace(
            take_sample(self._topics(), settings, ContractBook(contracts), SampleLimits(10_000), self.now),
            lossy_settings=[each for each in topic_problems(TOPICS, described, 90_000_000) if each.setting],
            short_retention=known_shortfalls(settings, open_storage(str(lake)), self.now),
        )
        return run_checks(sample, errors).findings

    def _read_files(self) -> tuple[list[Contract], list[ContractError]]:
        files, errors = [], []
        for text in self.files:
            try:
                files.append(load_contract(text, "route.yaml"))
            except ContractError as error:
                errors.append(error)
        return files, errors

    def _topics(self) -> MemoryReader:
        sent = [*healthy(units=self.units, hours=10.0)]
        for fault in self.faults:
            results = filter(None, map(fault, sent))
            sent = [each for result in results for each in ([result] if isinstance(result, Sent) else result)]
        counts: Any = tuple(self.partitions.get(name, 1) for name in TOPICS)
        return self.reader({name: log for name, log in topics_of(sent, counts).logs.items() if name in self.partitions})


@dataclass(frozen=True)
class Fix:
    """A fault, and what a user does after reading its finding."""

    finding: str
    site: Site
    advice: str
    """A pattern of the words that the user follows. Its groups are passed to `follow`, after the site."""
    follow: Callable[..., Site]


HEALTHY = Site()
PLANNED = HEALTHY.edited(r"  decisionDate.*\n", "").edited(
    r"  states:.*\n(    - .*\n)+", "  release: {canary: 50%, test: 14d}\n"
)
STATES = r"(?<=  states:).*\n(    - .*\n)+"


def planted(name: str) -> Site:
    return HEALTHY.sending(FAULTS[name][1])


def with_states(site: Site, **since: int) -> Site:
    states = ", ".join(f"{{state: {state}, from: {format_time(at)}}}" for state, at in since.items())
    return site.edited(STATES, f" [{states}]\n")


def setting(kind: str, name: str, value: Callable[[Sent], object]) -> Fault:
    """Return a change of the service: events of a kind get a field."""
    return to(kind, lambda sent: sent.with_body(**{name: value(sent)}))


def as_in_healthy_service(site: Site, *fields: str) -> Site:
    """Let the service send the true values of some fields."""
    originals = {sent.body["eventId"]: sent.body for sent in healthy(units=site.units, hours=10.0)}
    return site.sending(lambda sent: sent.with_body(**{name: originals[sent.body["eventId"]][name] for name in fields}))


def repaired(site: Site) -> Site:
    """Undo the service's last fault. This is for advice to publish lost events, which has no value to apply."""
    return replace(site, faults=site.faults[:-1])


def with_earlier_step(seconds: int, **fields: Callable[[Sent], str]) -> Site:
    """Return a service that publishes an exposure for each of a request's two steps."""

    def steps(sent: Sent) -> list[Sent]:
        if sent.kind != "exposure":
            return [sent]
        named = sent.with_body(**{name: value(sent) for name, value in fields.items()})
        at = sent.at - seconds * SECOND
        return [named.with_body(eventId=f"{sent.body['eventId']}-first", timestamp=format_time(at)).but(at=at), named]

    return HEALTHY.sending(steps)


def request_of(sent: Sent) -> str:
    return f"request-{sent.body['eventId'].removesuffix('-first')}"


def name_requests(site: Site, name: str) -> Site:
    return site.sending(setting("exposure", name, request_of))


def with_other_flag(salt: str) -> Callable[[Sent], list[Sent]]:
    """Expose each unit to a second flag. Without a salt, it has the same variation there."""

    def expose(sent: Sent) -> list[Sent]:
        if sent.kind != "exposure":
            return [sent]
        salted = random.Random(salt + sent.unit).choice(["control", "candidate"])  # noqa: S311
        return [
            sent,
            sent.with_body(flagKey="other", variation=salted if salt else sent.body["variation"], modelRoute=...),
        ]

    return expose


def configured(topic: str, configs: Mapping[str, str]) -> Site:
    return replace(HEALTHY, configs={topic: configs})


def set_config(site: Site, name: str, value: str, topic: str) -> Site:
    return replace(site, configs={topic: {**site.configs[topic], name: value}})


def remove_configs(site: Site, names: str, topic: str) -> Site:
    kept = {name: value for name, value in site.configs[topic].items() if name not in names.split(" and ")}
    return replace(site, configs={topic: kept})


def set_variable(site: Site, name: str, value: str) -> Site:
    return replace(site, settings={**site.settings, name.lower(): value})


def in_unit(sent: Sent, unit: str) -> Sent:
    return sent.with_body(unitId=unit).but(key=unit.encode())


def dated_at_end(sent: Sent) -> Sent:
    """Date and send an exposure when its long call ends."""
    ended_at = sent.at + random.Random(sent.unit).randrange(HOUR, 9 * HOUR)  # noqa: S311
    return sent.with_body(timestamp=format_time(ended_at)).but(at=ended_at)


SET_CONFIG = r"set (\S+)=(\S+) on (\S+)"
SLOW_OUTCOMES = to(
    "outcome", lambda sent: sent.with_body(timestamp=format_time(sent.at + 3 * HOUR)).but(at=sent.at + 3 * HOUR)
)
STALLED = HEALTHY.sending(to("", lost, "candidate"))

SELF_HOSTED = (
    HEALTHY.edited("  type: json\n", "  type: json\n  callEvent: support_conversation_outcome\n")
    .sending(to("outcome", lambda sent: sent.with_body(outputTokens=200)))
    .sending(to("outcome", lambda sent: sent.with_body(estimatedCost=...), "candidate"))
)

FIXES = {
    "a typo in a flag file": Fix(
        "invalid_flag_files",
        HEALTHY.edited("primaryMetric", "primaryMetrik"),
        r"did you mean \W?(\w+)",
        lambda site, name: site.edited("primaryMetrik", name),
    ),
    "a topic was not created": Fix(
        "missing_topic",
        replace(HEALTHY, partitions={"exposures": 3, "outcomes": 3}),
        r"The topic (\w+) does not exist.*Run: evidence topics create",
        lambda site, topic: replace(site, partitions={**site.partitions, topic: 3}),
    ),
    "a topic has another name": Fix(
        "missing_topic",
        replace(HEALTHY, settings={"outcomes_topic": "results"}),
        r"EVIDENCE_(OUTCOMES_TOPIC)",
        lambda site, name: set_variable(site, name, "outcomes"),
    ),
    "no permission": Fix(
        "unreadable_topic",
        replace(HEALTHY, reader=LockedReader),
        "this user may read the topic",
        lambda site: replace(site, reader=MemoryReader),
    ),
    "no outcomes": Fix("empty_topic", HEALTHY.sending(to("outcome", lost)), "the service publishes events", repaired),
    "fewer partitions": Fix(
        "unequal_partitions",
        replace(HEALTHY, partitions={"exposures": 3, "outcomes": 3, "guardrails": 2}),
        r"kafka-topics.sh --alter --topic (\w+) --partitions (\d+)",
        lambda site, topic, count: replace(site, partitions={**site.partitions, topic: int(count)}),
    ),
    "compaction": Fix(
        "topic_loses_events", configured("outcomes", {"cleanup.policy": "compact"}), SET_CONFIG, set_config
    ),
    "too few replicas": Fix(
        "topic_loses_events", configured("outcomes", {"min.insync.replicas": "2"}), SET_CONFIG, set_config
    ),
    "records expire": Fix(
        "topic_loses_events",
        configured("outcomes", {"retention.ms": "3600000"}),
        r"set (\S+) above (\d+) on (\S+)",
        lambda site, name, value, topic: set_config(site, name, str(int(value) + 1), topic),
    ),
    **{
        name: Fix("topic_may_lose_events", configured(topic, {name: value}), SET_CONFIG, set_config)
        for topic, name, value in [
            ("outcomes", "unclean.leader.election.enable", "true"),
            ("outcomes.dlq", "max.message.bytes", "1000"),
        ]
    },
    **{
        name: Fix(
            "topic_may_lose_events", configured("outcomes", {name: "1000"}), r"remove (.+?) from (\w+)", remove_configs
        )
        for name in ("message.timestamp.before.max.ms", "message.timestamp.difference.max.ms")
    },
    "facts expire": Fix(
        "short_retention", replace(HEALTHY, settings={"keep_facts": "7d"}), r"set EVIDENCE_(\w+)=(\w+)", set_variable
    ),
    "librdkafka's default": Fix(
        "wrong_partitioner",
        planted("CRC32 places the keys"),
        "partitioner=murmur2_random",
        lambda site: site.sending(lambda sent: sent.but(place=placed_by_murmur2)),
    ),
    "keys are JSON": Fix(
        "key_is_not_unit_id",
        planted("keys are JSON"),
        r"key=event\['(\w+)'\]",
        lambda site, name: site.sending(lambda sent: sent.but(key=sent.body[name].encode())),
    ),
    "a typo in a flag key": Fix(
        "refused_records",
        HEALTHY.sending(setting("guardrail", "flagKey", lambda _: "support_answer_model_rout")),
        r"did you mean (\w+)\?",
        lambda site, key: site.sending(setting("guardrail", "flagKey", lambda _: key)),
    ),
    "the route as variation": Fix(
        "route_as_variation",
        planted("outcomes name the route"),
        "Publish the (variation) that the flag returned",
        as_in_healthy_service,
    ),
    "local time": Fix(
        "local_time_as_utc",
        planted("outcomes have the local time of Berlin"),
        r"local time of UTC\+(\d).*write its offset",
        lambda site, hours: site.sending(
            setting("outcome", "timestamp", lambda sent: sent.body["timestamp"].replace("Z", f"+0{hours}:00"))
        ),
    ),
    "a fast clock": Fix(
        "clock_skew",
        planted("a clock is seven minutes ahead"),
        r"are (\d+) minutes ahead",
        lambda site, minutes: site.sending(late(-int(minutes) * MINUTE)),
    ),
    "seconds": Fix(
        "wrong_time_unit",
        planted("seconds are taken for milliseconds"),
        r"Send (timestamp) as RFC 3339",
        as_in_healthy_service,
    ),
    "old exposures": Fix(
        "outcomes_after_windows",
        planted("exposures have old dates"),
        "Correct the exposure's (timestamp)",
        as_in_healthy_service,
    ),
    "exposures are dated at the end": Fix(
        "outcomes_before_exposures",
        HEALTHY.sending(to("exposure", dated_at_end)),
        "Take the (timestamp) of the exposure when the call begins",
        as_in_healthy_service,
    ),
    "everybody is anonymous": Fix(
        "shared_unit_id",
        planted("everybody is anonymous"),
        "Send the ID of the conversation or user as unitId",
        lambda site: site.sending(lambda sent: in_unit(sent, sent.unit)),
    ),
    "one event ID": Fix(
        "reused_event_id",
        planted("the event ID is the unit ID"),
        r"give each event its own (\w+)",
        lambda site, name: site.sending(setting("exposure", name, lambda sent: str(sent.at))),
    ),
    "one request ID": Fix(
        "reused_request_id",
        HEALTHY.sending(setting("exposure", "userRequestId", lambda _: "0000")),
        r"Give each request its own (\w+)",
        name_requests,
    ),
    "slow steps": Fix(
        "reused_request_id",
        with_earlier_step(600, userRequestId=lambda sent: f"{request_of(sent)}-1"),
        r"steps of one request, give them the same (\w+)",
        name_requests,
    ),
    "two forms of IDs": Fix(
        "outcomes_without_exposures",
        planted("outcomes have another unit ID"),
        r"such as (\S+?)(\S+) and \2\.",
        lambda site, prefix, _: site.sending(lambda sent: in_unit(sent, sent.body["unitId"].removeprefix(prefix))),
    ),
    "IDs of tickets": Fix(
        "unknown_units",
        planted("systems without the flag have other unit IDs"),
        "Send the unit ID that exposures have",
        lambda site: site.sending(lambda sent: in_unit(sent, sent.unit)),
    ),
    "lost outcomes": Fix(
        "exposures_without_outcomes",
        planted("one variation publishes no outcomes"),
        "publish outcomes for failed calls too",
        repaired,
    ),
    "failing calls": Fix(
        "failures_differ",
        HEALTHY.sending(to("exposure", lambda sent: sent.with_body(failed=True), "candidate", share=0.4)),
        "Find out why requests of this variation fail",
        repaired,
    ),
    "steps without an ID": Fix(
        "attempts_without_trace", with_earlier_step(4), r"all exposures of a request the same (\w+)", name_requests
    ),
    "steps with only a trace": Fix(
        "requests_from_pauses",
        with_earlier_step(4, traceId=request_of),
        r"all exposures of a request the same (\w+)",
        name_requests,
    ),
    "feedback with another ID": Fix(
        "feedback_without_request",
        HEALTHY.sending(setting("exposure", "userRequestId", lambda sent: f"of-{sent.unit}")).sending(
            setting("outcome", "userRequestId", lambda sent: f"OF-{sent.unit}")
        ),
        r"Send exactly the (\w+) of the request's exposure",
        lambda site, name: site.sending(setting("outcome", name, lambda sent: f"of-{sent.unit}")),
    ),
    "a second evaluation": Fix(
        "switched_variation",
        planted("outcomes evaluate the flag again"),
        "Publish outcomes with the (variation) of the exposure",
        as_in_healthy_service,
    ),
    "another rollout": Fix(
        "uneven_split",
        HEALTHY.edited("control: 0.5, candidate: 0.5", "control: 0.9, candidate: 0.1"),
        r"control: [^(]*\((\d+)%\).*candidate: [^(]*\((\d+)%\)",
        lambda site, *shares: site.edited(
            "control: 0.9, candidate: 0.1", "control: 0.{}, candidate: 0.{}".format(*shares)
        ),
    ),
    "one salt": Fix(
        "dependent_flags",
        HEALTHY.sending(with_other_flag(salt="")),
        "Give each flag its own salt",
        lambda site: repaired(site).sending(with_other_flag(salt="other")),
    ),
    "another unit": Fix(
        "excluded_units",
        planted("the service assigns users"),
        r"are assigned by (\w+)",
        lambda site, unit: site.edited("unit: conversation_id", f"unit: {unit}"),
    ),
    "another segment": Fix(
        "excluded_units",
        planted("no unit is in the eligible segment"),
        r"do not take part, such as (\w+)",
        lambda site, segment: site.edited("paid_support_chat", segment),
    ),
    "an alias of a model": Fix(
        "unmatched_model_names",
        HEALTHY.sending(to("exposure", lambda sent: sent.with_body(modelRoute="gpt-4.1"), "candidate")),
        r"modelRoute (\S+) in place of (\w+).*`\{modelRoute: PLANNED, (\w+): \[",
        lambda site, alias, planned, name: site.edited(planned, f"{planned}\n      {name}: [{alias}]"),
    ),
    "tokens in place of a price": Fix(
        "calls_without_price",
        SELF_HOSTED,
        r"candidate: none of .* has (\w+).*`prices=`.* cost metrics to (\w+)",
        Site.edited,
    ),
    "own prices": Fix(
        "calls_without_price",
        SELF_HOSTED,
        "your own prices",
        lambda site: site.sending(to("outcome", lambda sent: sent.with_body(estimatedCost=0.014), "candidate")),
    ),
    "another prompt": Fix(
        "route_drift",
        planted("a prompt was changed"),
        r"(\w+) (\w+) in place of (\w+)",
        lambda site, name, ran, planned: site.edited(rf"(?<=_b\n) +{name}: {planned}", f"      {name}: {ran}"),
    ),
    "another attribute": Fix(
        "missing_attributes",
        planted("an attribute has another name"),
        r"no exposure has (\w+), but some have (\w+)",
        Site.edited,
    ),
    "a label that no list keeps": Fix(
        "dropped_attributes",
        planted("a label is not listed"),
        r"omit reason .* write `(attributes: \[.*\])`",
        lambda site, line: site.edited(r"attributes: \[.*\]", line),
    ),
    "a typo in a field": Fix(
        "ignored_fields",
        HEALTHY.sending(to("exposure", lambda sent: sent.with_body(promptVersion=..., promptVersoin="support_v3"))),
        r"exposures: (\w+) is .*did you mean (\w+)\?",
        lambda site, wrong, right: site.sending(
            to("exposure", lambda sent: sent.with_body(**{wrong: ..., right: sent.body[wrong]}))
        ),
    ),
    "another field": Fix(
        "metrics_without_values",
        HEALTHY.sending(renamed("resolvedWithoutEscalation", "Resolved")),
        r"have (\w+) in place of (\w+)",
        lambda site, sent, planned: site.edited(planned, sent),
    ),
    "another event": Fix(
        "metrics_without_values",
        HEALTHY.sending(setting("outcome", "event", lambda _: "outcome")),
        r"no outcome is named (\w+), but \d+ are named (\w+)",
        Site.edited,
    ),
    "a short metric window": Fix(
        "metrics_without_values",
        HEALTHY.sending(SLOW_OUTCOMES),
        r"(window: \w+) holds",
        lambda site, window: site.edited("window: 1h", window),
    ),
    "false is left out": Fix(
        "metrics_without_values",
        HEALTHY.sending(to("outcome", no_false)),
        r"(\w+) is always true.*even if it is false",
        lambda site, name: site.sending(setting("outcome", name, lambda sent: sent.body.get(name, False))),
    ),
    "false is left out, and gets a default": Fix(
        "metrics_without_values",
        HEALTHY.sending(to("outcome", no_false)),
        r"(\w+) is always true.*add (default: 0) to the metric",
        lambda site, name, default: site.edited(f"field: {name},", f"field: {name}, {default},"),
    ),
    "another guardrail": Fix(
        "unfit_rules",
        planted("a guardrail has another name"),
        r"no guardrail event is named (\w+), but \d+ are named (\w+)",
        Site.edited,
    ),
    **{
        f"high passes, and the {answer} decides": Fix(
            "high_passes",
            planted("a judge passes with high scores"),
            rf"add (findings: {{\w+: {answer}}})",
            lambda site, line: site.edited("flag:\n", f"flag:\n  {line}\n"),
        )
        for answer in ("severity", "value")
    },
    "too few units": Fix(
        "unfit_rules",
        HEALTHY.edited("{above: 0.05, window: 15m", "{above: 0.05, minimumUnits: 100, window: 15m"),
        r"Give it a window of (\w+)",
        lambda site, window: site.edited("100, window: 15m", f"100, window: {window}"),
    ),
    "early traffic is stopped": Fix(
        "early_traffic",
        with_states(HEALTHY, offline=BEGIN - DAY),
        "this finding ends a week later",
        lambda site: replace(site, now=BEGIN + 11 * HOUR + 7 * DAY),
    ),
    "early traffic is intended": Fix(
        "early_traffic",
        with_states(HEALTHY, offline=BEGIN - DAY),
        "add its state to the flag file",
        lambda _: with_states(HEALTHY, offline=BEGIN - DAY, ab=BEGIN),
    ),
    "traffic before the first step": Fix(
        "early_traffic",
        replace(PLANNED, now=BEGIN + 11 * HOUR),
        "evidence release advance",
        lambda site: site.after_step("canary", 0.5, BEGIN + 9 * HOUR),
    ),
    "a stopped canary": Fix(
        "stalled_canary",
        with_states(STALLED, canary=BEGIN),
        r"add the state (\w+)",
        lambda _, state: with_states(STALLED, canary=BEGIN, **{state: NOW - HOUR}),
    ),
    "a stopped release": Fix(
        "stalled_canary",
        PLANNED.after_step("canary", 0.5, BEGIN).after_step("stop", 0, BEGIN + 11 * HOUR),
        r"evidence release (\w+)",
        lambda site, step: site.after_step(step, 0, NOW - HOUR),
    ),
}


def test_every_finding_has_a_fix_that_is_followed() -> None:
    assert {fix.finding for fix in FIXES.values()} == EXPLANATIONS.keys()


@pytest.mark.nightly
@pytest.mark.parametrize("name", FIXES)
def test_no_finding_is_left_after_the_fix(name: str, tmp_path: Path) -> None:
    fix = FIXES[name]
    finding = next(finding for finding in fix.site.findings(tmp_path) if finding.id == fix.finding)
    message = " ".join([finding.seen, *(detail.seen for detail in finding.details), finding.explanation.fix])
    advice = re.search(fix.advice, message)
    assert advice, message
    assert fix.follow(fix.site, *advice.groups()).findings(tmp_path) == []


def test_since_leaves_out_the_records_from_before_partitions_were_added() -> None:
    added_at = BEGIN + 5 * HOUR
    topics = topics_of(
        sent.but(place=lambda key, _: placed_by_murmur2(key, 8)) if sent.at < added_at else sent
        for sent in healthy(units=300, hours=10.0)
    )
    [finding] = examined(topics).findings
    assert "--since" in finding.explanation.fix
    assert examined_since(topics, added_at).findings == []
