"""The output of `evidence doctor`."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from contracts.errors import ContractError, SettingsError, UnknownFlag
from contracts.flags import load_contract
from contracts.records import Record
from contracts.text.one_line import safe_text
from contracts.wire.positions import PositionSet, parse_position
from operations.doctor.diagnosis import diagnose, run_checks
from operations.doctor.findings import EXPLANATIONS, DoctorFinding, DoctorReport, SampleShare
from operations.doctor.sample import resolved_refusals
from runtime.settings import Settings
from sinks.committing.lineage import open_lake
from sinks.replay_ledger import ReplayLedger
from sinks.storage import open_storage
from tests.support.doctor_traffic import CONTRACT, examined, healthy, topics_of
from tests.support.kafka.memory_reader import MemoryReader

SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=20)
KNOWN = st.sampled_from(
    ["support_answer_model_route", "candidate", "support_model_b", "u1", "2026-06-07T10:15:30Z", "\x1b[2J\u202e", ""]
)
NAMES = st.sampled_from(
    ["event", "flagKey", "experimentKey", "unitId", "variation", "timestamp", "modelRoute", "latencyMs", "specversion"]
)
BODIES = st.dictionaries(NAMES, KNOWN | SCALARS | st.lists(SCALARS, max_size=2)).map(lambda b: json.dumps(b).encode())
RECORDS = st.builds(
    Record,
    offset=st.just(0),
    timestamp=st.integers(-1, 1 << 62),
    timestamp_type=st.integers(0, 1),
    key=st.none() | st.binary(max_size=12) | KNOWN.map(str.encode),
    value=st.none() | st.binary(max_size=12) | BODIES,
)


def text(report: DoctorReport, width: int = 110) -> list[str]:
    return [line.plain for line in report.lines(width)]


@pytest.mark.slow
@given(st.lists(st.lists(RECORDS, max_size=6).map(lambda log: log * 6), min_size=3, max_size=3))
def test_no_record_crashes_the_doctor_or_injects_control_characters(logs: list[list[Record]]) -> None:
    names = ("exposures", "outcomes", "guardrails")
    numbered = [[record._replace(offset=offset) for offset, record in enumerate(log)] for log in logs]
    report = examined(MemoryReader({name: {0: log} for name, log in zip(names, numbered, strict=True)}))
    assert [line for line in text(report) if safe_text(line) != line] == []
    json.dumps(report.as_json(), allow_nan=False)


@pytest.mark.slow
def test_refused_records_are_not_reported_as_accepted() -> None:
    sent = [one.with_body(event=None) if one.kind == "outcome" else one for one in healthy()]
    report = examined(topics_of(sent))
    assert [finding.id for finding in report.findings] == ["refused_records"]
    assert not [line for line in text(report) if "are accepted" in line]


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("generation", "unresolved", "findings"),
    [(1, 0, []), (1, 10, ["refused_records"]), (2, 0, ["refused_records"])],
    ids=["all resolved", "new rejections", "same offsets in other topics"],
)
def test_only_unresolved_dead_letters_are_a_finding(tmp_path, generation, unresolved, findings) -> None:
    sent = healthy(units=50)
    typos = [one.with_body(variation="contrl") for one in sent if one.kind == "outcome"]
    sample = examined(topics_of([*sent, *typos])).sample
    positions = [parse_position(f"{refusal.position}@{generation}") for refusal in sample.outcomes.refused]
    storage = open_storage(str(tmp_path))
    open_lake(storage, lambda: "lake")
    ReplayLedger(storage).dismiss(PositionSet(positions[unresolved:]), at=1)

    report = run_checks(replace(sample, resolved=resolved_refusals(sample, storage)))

    assert [finding.id for finding in report.findings] == findings
    assert ("already replayed, dismissed or waived" in str(report.as_json()["notes"])) == (generation == 1)
    assert "accepted by workers" not in str(report.as_json()["ok"])


def test_nouns_and_verbs_agree_with_a_share() -> None:
    assert SampleShare(1, 1).of("key", "are") == "1 of 1 key is"
    assert SampleShare(1, 2).of("key", "lack") == "1 of 2 (50%) keys lacks"
    assert SampleShare(2, 2).of("key", "have") == "all 2 keys have"


def test_with_a_flag_the_other_flags_are_left_out() -> None:
    other = load_contract(CONTRACT.text.replace(CONTRACT.flag_key, "other"), "other.yaml")
    sent = [one.with_body(promptVersion="wrong") if one.kind == "exposure" else one for one in healthy(units=50)]
    sample = examined(topics_of(sent), [CONTRACT, other]).sample

    def finds_drift(flag_key: str | None) -> bool:
        return "route_drift" in [finding.id for finding in run_checks(sample, flag_key=flag_key).findings]

    assert [*map(finds_drift, [None, CONTRACT.flag_key, "other"])] == [True, True, False]


def test_an_unknown_flag_is_refused_with_the_known_flags(tmp_path: Path) -> None:
    (tmp_path / "route.yaml").write_text(CONTRACT.text)
    with pytest.raises(UnknownFlag, match=f"no flag typo; they have: {CONTRACT.flag_key}$"):
        diagnose(Settings(flags=tmp_path, lake=tmp_path), None, None, 1.0, "typo")


def test_a_finding_is_shown_with_its_reason_and_its_fix() -> None:
    finding = DoctorFinding("uneven_split", "flag: the units are not split as the flag file says.")
    report = DoctorReport(examined(topics_of([])).sample, [finding])
    shown = " ".join(" ".join(text(report, 60)).split())
    entry = EXPLANATIONS["uneven_split"]
    assert f"error {finding.seen} [uneven_split] why {entry.why} fix {entry.fix} 1 error" in shown
    assert max(map(len, text(report, 60))) <= 60


@pytest.mark.parametrize(
    ("count", "of", "expected"),
    [
        (0, 10, "none of 10"),
        (10, 10, "all 10"),
        (1, 9_999, "1 of 9,999 (0.1%)"),
        (9_998, 9_999, "9,998 of 9,999 (99.9%)"),
        (125, 1_000, "125 of 1,000 (12%)"),
        (12, 1_000, "12 of 1,000 (1.2%)"),
    ],
)
def test_shares_are_never_rounded_to_all_or_nothing(count: int, of: int, expected: str) -> None:
    assert str(SampleShare(count, of)) == expected


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        pytest.param((5, "1h"), "give one of them", id="both"),
        pytest.param((None, "yesterday"), "yesterday", id="no time"),
        pytest.param((None, "1h"), "no flag file", id="no flag files"),
    ],
)
def test_wrong_options_are_refused(options: tuple[Any, Any], expected: str, tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match=expected):
        diagnose(Settings(flags=tmp_path), *options, 1.0)


@pytest.mark.slow
def test_a_broken_flag_file_is_named(tmp_path: Path) -> None:
    (tmp_path / "broken.yaml").write_text("flag: {}")
    with pytest.raises(ContractError, match=r"broken\.yaml") as only:
        diagnose(Settings(flags=tmp_path, lake=tmp_path), None, None, 1.0)
    [finding] = run_checks(examined(topics_of(healthy())).sample, [only.value]).findings
    assert (finding.id, finding.details[0].seen) == ("invalid_flag_files", str(only.value))
    assert finding.seen == "1 flag file is not used."
