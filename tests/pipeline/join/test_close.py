"""The rules of a close, one by one.

Times are in hours. The fact window is 24 hours and the allowed lateness 1 hour, unless a test sets others. The value
of an event is its name in `Chain.decided`.
"""

from collections.abc import Callable, Iterable, Sequence
from ctypes import c_int32
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any
from zlib import crc32

import numpy as np
import pyarrow as pa
import pytest

from contracts.flags import ALLOWED_EARLINESS, Contract, load_contract
from contracts.metrics.aggregates import _TRAITS, aggregate_traits
from contracts.wire.columns import EVENT, KINDS, plain_schema
from pipeline.join.close import DEAD_LETTERS
from pipeline.join.open_events import CloseInput
from sinks.committing.manifest import Horizon
from sinks.formats import tables
from sinks.formats.segments import SEGMENT, in_memory_segment, with_unit_hashes
from tests.support.join.chain import Chain as PartitionChain
from tests.support.join.chain import Closed, close_whole, published, source
from tests.support.join.comparing import differences
from tests.support.join.events import events_of
from tests.support.join.oracle import Oracle

HOUR = 3_600_000_000
EPOCH = 1_767_225_600_000_000  # hour 0: 2026-01-01T00:00Z
FLAG = "f"
EARLINESS = ALLOWED_EARLINESS / HOUR

Row = dict[str, Any]


# ── Contracts ─────────────────────────────────────────────────────────────────────────────────────────────────────────

VARIATIONS = """
flag:
  key: f
  type: json
  owner: team
  variations:
    A: {modelRoute: model_a, promptVersion: p, retrievalProfile: r}
    B: {modelRoute: model_b, promptVersion: p, retrievalProfile: r}
    C: {modelRoute: model_c, promptVersion: p, retrievalProfile: r}
"""


def with_window(hours: int) -> Contract:
    """Return a contract whose only metric has a window of `hours`."""
    return with_metrics(f"m: {{event: done, field: x, kind: mean, aggregate: last, window: {hours}h, goal: increase}}")


def with_metrics(*metrics: str) -> Contract:
    lines = "\n".join(f"    {metric}" for metric in metrics)
    experiment = f"experiment:\n  key: e\n  owner: team\n  metrics:\n{lines}\n"
    return load_contract(VARIATIONS + experiment, "f.yaml")


PLAIN = load_contract(VARIATIONS, "f.yaml")


# ── Events ────────────────────────────────────────────────────────────────────────────────────────────────────────────


def at(hours: float) -> int:
    return EPOCH + round(hours * HOUR)


def hour(time: datetime) -> float:
    """Return a timestamp of a table in hours."""
    return float((round(time.timestamp() * 1e6) - EPOCH) / HOUR)


def event(
    kind: str, hours: float, variation: str, value: str | None, contract: Contract | None, **columns: object
) -> Row:
    row: Row = dict.fromkeys(EVENT.names)
    row |= {
        "kind": kind,
        "topic": f"{kind}s",
        "record_time": at(hours),
        "event_time": at(hours),
        "flag_key": contract and contract.flag_key,
        "unit_id": "u",
        "variation": variation,
        "event": "done",
        "contract_version": contract and contract.version,
        "value": (value or f"{kind} {variation} {hours:g}").encode(),
        "key": b"u",
        "headers": [],
    }
    return row | {"checksum": c_int32(crc32(row["value"])).value} | columns


def exposure(
    hours: float, variation: str = "A", value: str | None = None, *, contract: Contract | None = None, **columns: object
) -> Row:
    ran = {
        "assignment_unit": "conversation",
        "model_route": f"model_{variation.lower()}",
        "prompt_version": "p",
        "retrieval_profile": "r",
        "fallback_used": False,
    }
    return event("exposure", hours, variation, value, contract, **(ran | columns))


def outcome(
    hours: float, variation: str = "A", value: str | None = None, *, contract: Contract | None = None, **columns: object
) -> Row:
    return event("outcome", hours, variation, value, contract, **({"values": {"x": 1.0}} | columns))


def guardrail(
    hours: float, variation: str = "A", value: str | None = None, *, contract: Contract | None = None, **columns: object
) -> Row:
    alarm = {"values": {"value": 1.0}, "guardrail": "unsafe", "severity": "severe"}
    return event("guardrail", hours, variation, value, contract, **(alarm | columns))


def table(rows: Iterable[Row], contract: Contract = PLAIN) -> pa.Table:
    """Return the events, with this contract as the default for events that name no contract."""

    def plain(value: object) -> object:
        return list(value.items()) if isinstance(value, dict) else value

    own = {"flag_key": contract.flag_key, "contract_version": contract.version}
    return pa.Table.from_pylist(
        [{name: own.get(name) if value is None else plain(value) for name, value in row.items()} for row in rows],
        schema=plain_schema(EVENT),
    )


# ── Chains of closes ──────────────────────────────────────────────────────────────────────────────────────────────────


class Chain:
    """One partition from close to close. Each close must publish what the oracle does."""

    def __init__(self) -> None:
        self.contracts: dict[str, Contract] = {}
        self.join, self.oracle = PartitionChain(self.contracts, HOUR, 3), Oracle(self.contracts, HOUR, 3)
        self.facts: list[Row] = []
        self.decided: dict[str, str] = {}
        self._values: dict[tuple[str, int], str] = {}

    def arrive(self, *events: Row, contracts: Sequence[Contract] = (PLAIN,)) -> None:
        """Add new events in this order, as a segment of their own."""
        rows = []
        for row in events:
            offset = sum(topic == row["topic"] for topic, _ in self._values)
            self._values[row["topic"], offset] = row["value"].decode()
            rows.append(row | {"offset": offset})
        self.contracts |= {contract.version: contract for contract in contracts}
        for each in (self.join, self.oracle):
            for contract in contracts:
                each.use(contract.version)
            each.arrive(events_of(table(rows, contracts[0])))
        self.join.checkpoint()

    def given(self, watermark: float, *, everything: bool = False) -> CloseInput:
        """Return the input of a close through `watermark`."""
        return self.join.given(at(watermark), everything=everything)

    def close(self, watermark: float, *, everything: bool = False) -> Closed:
        """Close, and update the state."""
        given = self.given(watermark, everything=everything)
        closed = close_whole(given)
        assert not differences(self.oracle.close(at(watermark), everything=everything), published(closed))
        for row in [*closed.events.to_pylist(), *closed.unjoined.to_pylist()]:
            self.decided[self._values[row["topic"], row["offset"]]] = row.get("reason", "joined")
        self.facts += closed.facts.to_pylist()
        self.join.commit(given, closed)
        return closed


def close_all(*events: Row, contracts: Sequence[Contract] = (PLAIN,), watermark: float = 1000) -> Chain:
    """Close once; all events are new."""
    chain = Chain()
    chain.arrive(*events, contracts=contracts)
    chain.close(watermark)
    return chain


def the_fact(*events: Row, contract: Contract = PLAIN) -> Row:
    """Return the only fact of the events."""
    (fact,) = close_all(*events, contracts=[contract]).facts
    return fact


def spans(chain: Chain) -> list[tuple[str, float, float]]:
    return [(fact["variation"], hour(fact["window_start"]), hour(fact["window_end"])) for fact in chain.facts]


# ── Fact windows ────────────────────────────────────────────────────────────────────────────────────────────────────


def test_a_window_opens_at_the_first_exposure_and_is_as_long_as_the_longest_metric_window() -> None:
    chain = close_all(exposure(5, contract=(c := with_window(6))), contracts=[c])
    assert spans(chain) == [("A", 5, 11)]


def test_a_later_exposure_inside_the_window_belongs_to_it() -> None:
    fact = the_fact(exposure(0), exposure(23.9))
    assert fact["exposures"] == 2
    assert hour(fact["last_exposure_at"]) == 23.9


def test_the_first_exposure_at_the_end_of_a_window_opens_the_next() -> None:
    assert spans(close_all(exposure(0), exposure(24), exposure(47), exposure(60))) == [
        ("A", 0, 24),
        ("A", 24, 48),
        ("A", 60, 84),
    ]


def test_windows_do_not_depend_on_the_order_of_arrival() -> None:
    forwards = [exposure(h) for h in (0, 10, 24, 30, 50)]
    assert spans(close_all(*forwards)) == spans(close_all(*reversed(forwards)))


def test_each_variation_of_a_unit_has_windows_of_its_own() -> None:
    assert spans(close_all(exposure(0, "A"), exposure(30, "B"))) == [("A", 0, 24), ("B", 30, 54)]


def test_units_do_not_share_windows() -> None:
    chain = close_all(exposure(0, unit_id="u"), exposure(1, unit_id="v"))
    assert [(fact["unit_id"], hour(fact["window_start"])) for fact in chain.facts] == [("u", 0), ("v", 1)]


def test_flags_do_not_share_windows() -> None:
    other = load_contract(VARIATIONS.replace("key: f", "key: g"), "g.yaml")
    chain = close_all(exposure(0), exposure(1, contract=other), outcome(2, contract=other), contracts=[PLAIN, other])
    assert [(fact["flag_key"], fact["outcomes"]) for fact in chain.facts] == [("f", 0), ("g", 1)]


@pytest.mark.parametrize(
    ("watermark", "facts"), [pytest.param(24.999, 0, id="before"), pytest.param(25, 1, id="when-reached")]
)
def test_a_window_closes_when_the_watermark_reaches_its_end_and_the_lateness(watermark: float, facts: int) -> None:
    assert len(close_all(exposure(0), watermark=watermark).facts) == facts


@pytest.mark.slow
def test_a_chain_of_hundreds_of_windows_closes_at_once() -> None:
    chain = close_all(*(exposure(h, value=str(h)) for h in range(0, 24 * 300, 6)), watermark=10_000)
    assert [start for _, start, _ in spans(chain)] == list(range(0, 24 * 300, 24))


@pytest.mark.nightly
@pytest.mark.slow
def test_hourly_exposures_of_a_month_make_one_window_per_day_for_any_closes() -> None:
    hourly = [exposure(h, value=str(h)) for h in range(24 * 30)]
    at_once = close_all(*hourly)
    daily = Chain()
    for day in range(30):
        daily.arrive(*hourly[24 * day : 24 * (day + 1)])
        daily.close(24 * (day + 1))
    daily.close(1000)
    assert spans(daily) == spans(at_once)
    assert [start for _, start, _ in spans(daily)] == list(range(0, 24 * 30, 24))


def test_a_window_keeps_the_length_of_the_version_it_opened_under() -> None:
    """An outcome read under a shorter version still joins, and is kept as long as the window is open."""
    long, short = with_window(24), with_window(1)
    chain = Chain()
    chain.arrive(exposure(0, contract=long), contracts=[long])
    chain.arrive(outcome(2, contract=short), contracts=[short])
    chain.close(20)
    chain.close(25)
    assert chain.decided == {"exposure A 0": "joined", "outcome A 2": "joined"}


def test_windows_opened_after_shortening_close_earlier() -> None:
    long, short = with_window(24), with_window(1)
    chain = Chain()
    chain.arrive(exposure(0, contract=short), exposure(0, "B", contract=long), contracts=[long, short])
    chain.close(2)
    assert spans(chain) == [("A", 0, 1)]


# ── Attachment ────────────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize("make", [outcome, guardrail])
@pytest.mark.parametrize(
    ("hours", "fate"),
    [
        pytest.param(0, "joined", id="at-the-start"),
        pytest.param(23.999, "joined", id="just-inside"),
        pytest.param(24, "outside_window", id="at-the-end"),
        pytest.param(-EARLINESS, "joined", id="stamped-just-before"),
        pytest.param(-1.001 * EARLINESS, "no_exposure", id="before"),
    ],
)
def test_an_event_belongs_to_the_window_that_contains_its_time(
    make: Callable[..., Row], hours: float, fate: str
) -> None:
    chain = close_all(exposure(0), make(hours, value="it"))
    assert chain.decided["it"] == fate


def test_an_event_attaches_to_its_own_variation_even_if_another_window_began_earlier() -> None:
    chain = close_all(exposure(0, "A"), exposure(5, "B"), outcome(10, "B"))
    assert [(f["variation"], f["outcomes"], "variation_mismatch" in f["flags"]) for f in chain.facts] == [
        ("A", 0, False),
        ("B", 1, False),
    ]


def test_an_event_of_another_variation_attaches_to_the_earliest_window_and_is_marked() -> None:
    chain = Chain()
    chain.arrive(exposure(1, "B"), exposure(0, "C"), outcome(10, "A"), contracts=[PLAIN])
    closed = chain.close(1000)
    marked = [row for row in closed.events.to_pylist() if row["mismatched"]]
    assert [(row["variation"], row["fact_variation"], hour(row["window_start"])) for row in marked] == [("A", "C", 0)]


def test_windows_with_the_same_start_are_ordered_by_variation() -> None:
    chain = Chain()
    chain.arrive(exposure(0, "C"), exposure(0, "B"), outcome(10, "A"))
    closed = chain.close(1000)
    assert [row["fact_variation"] for row in closed.events.to_pylist() if row["mismatched"]] == ["B"]


def test_an_event_of_another_variation_is_counted_but_excluded_from_metrics() -> None:
    metrics = with_metrics("m: {event: done, field: x, kind: mean, aggregate: last, window: 24h, goal: increase}")
    fact = the_fact(exposure(0, contract=metrics), outcome(1, "B", contract=metrics), contract=metrics)
    assert (fact["outcomes"], fact["metrics"], fact["flags"]) == (1, [], ["variation_mismatch"])


def test_an_event_of_an_open_window_stays_undecided_at_any_age() -> None:
    long, short = with_window(100), with_window(1)
    chain = Chain()
    chain.arrive(exposure(0, contract=long), outcome(2, contract=short), contracts=[long, short])
    chain.close(100)
    assert chain.decided == {}


# ── Late ──────────────────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    ("make", "bound"), [(exposure, 25), (outcome, 25 - EARLINESS), (guardrail, 25 - EARLINESS)], ids=KINDS
)
def test_an_event_is_late_once_its_window_would_have_closed(make: Callable[..., Row], bound: float) -> None:
    """A window may start just after its outcome, so outcomes become late slightly later than exposures."""
    chain = Chain()
    chain.close(50)
    chain.arrive(make(bound, value="at the bound"), make(bound + 0.001, unit_id="v"))
    chain.close(50)
    assert chain.decided == {"at the bound": "late"}


def test_an_exposure_is_late_if_its_window_would_overlap_a_closed_one_of_any_variation() -> None:
    """Otherwise the published fact would lack `crossover` and have an outcome of the other variation."""
    chain = Chain()
    chain.arrive(exposure(0, "A"), outcome(10, "B"))
    chain.close(25)
    assert chain.facts[0]["flags"] == ["variation_mismatch"]
    chain.arrive(exposure(9, "B"))
    chain.close(26)
    assert chain.decided["exposure B 9"] == "late"


def test_an_overlapping_exposure_that_is_not_late_is_a_crossover_with_its_outcome() -> None:
    facts = close_all(exposure(0, "A"), outcome(10, "B"), exposure(9, "B")).facts
    assert [(fact["flags"], fact["outcomes"]) for fact in facts] == [(["crossover"], 0), (["crossover"], 1)]


@pytest.mark.parametrize(
    ("hours", "fate"), [pytest.param(43.9, "late", id="overlaps"), pytest.param(44, "joined", id="touches")]
)
def test_an_exposure_whose_window_is_adjacent_to_a_closed_window_is_not_late(hours: float, fate: str) -> None:
    chain = Chain()
    chain.arrive(exposure(20))
    chain.close(45)
    chain.arrive(exposure(hours, "B", value="it"))
    chain.close(1000)
    assert chain.decided["it"] == fate


def test_an_outcome_of_a_closed_window_is_late_even_if_another_window_is_open() -> None:
    chain = Chain()
    chain.arrive(exposure(0, "A"), exposure(10, "B"))
    chain.close(25)
    chain.arrive(outcome(20, "A"))
    chain.close(100)
    assert chain.decided["outcome A 20"] == "late"
    assert [fact["outcomes"] for fact in chain.facts] == [0, 0]


def test_an_outcome_is_not_late_if_its_own_window_is_open() -> None:
    chain = Chain()
    chain.arrive(exposure(0, "A"), exposure(10, "B"))
    chain.close(25)
    chain.arrive(outcome(20, "B"))
    chain.close(100)
    assert chain.decided["outcome B 20"] == "joined"


def test_a_duplicate_that_arrives_late_gets_the_reason_late() -> None:
    chain = Chain()
    chain.arrive(exposure(0, event_id="x"))
    chain.close(25)
    chain.arrive(exposure(0, value="again", event_id="x"))
    chain.close(26)
    assert chain.decided["again"] == "late"


def test_a_late_exposure_opens_no_window_and_causes_no_crossover() -> None:
    chain = Chain()
    chain.arrive(exposure(20, "A"))
    chain.close(45)
    chain.arrive(exposure(30, "B", value="late one"), exposure(44, "C"), outcome(50, "B"))
    chain.close(1000)
    assert chain.decided["late one"] == "late"
    assert [(fact["variation"], fact["flags"]) for fact in chain.facts] == [
        ("A", []),
        ("C", ["variation_mismatch"]),
    ]


def test_a_late_event_has_one_fate_even_if_it_was_read_before_the_last_checkpoint() -> None:
    chain = Chain()
    chain.arrive(exposure(20, "A"))
    chain.close(45)
    chain.arrive(exposure(30, "B"), outcome(22, "A"))
    chain.arrive(exposure(60, "A"))
    chain.close(46)
    chain.close(1000)
    assert chain.decided["exposure B 30"] == "late"
    assert chain.decided["outcome A 22"] == "late"
    assert len(chain.facts) == 2


def test_lengthening_a_window_does_not_reopen_decided_times() -> None:
    """An event of a time that was already decided is late, not lost."""
    short, long = with_window(24), with_window(48)
    chain = Chain()
    chain.arrive(exposure(0, contract=short), contracts=[short])
    chain.close(100)
    chain.arrive(outcome(70, contract=long), contracts=[long])
    chain.close(101)
    chain.close(1000)
    assert chain.decided["outcome A 70"] == "late"


# ── Duplicates ────────────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    ("first", "second", "fates"),
    [
        pytest.param(
            outcome(1, value="p", event_id="x"),
            outcome(2, value="q", event_id="x"),
            ["joined", "duplicate"],
            id="one-id",
        ),
        pytest.param(
            outcome(1, value="p", event_id="x"), outcome(1, value="q", event_id="y"), ["joined", "joined"], id="two-ids"
        ),
        pytest.param(
            outcome(1, value="p"), outcome(2, value="q", event_id="x"), ["joined", "joined"], id="one-without"
        ),
        pytest.param(
            outcome(1, value="p", event_id="x"),
            guardrail(2, value="q", event_id="x"),
            ["joined", "joined"],
            id="one-id-in-two-topics",
        ),
        pytest.param(
            outcome(1, value="p", event_id="x"),
            outcome(2, "B", value="q", event_id="x"),
            ["joined", "duplicate"],
            id="mismatched",
        ),
        pytest.param(
            outcome(2, value="p", event_id="x"),
            outcome(1, value="q", event_id="x"),
            ["duplicate", "joined"],
            id="by-time",
        ),
        pytest.param(
            outcome(1, value="p", event_id="x", checksum=2),
            outcome(1, value="q", event_id="x", checksum=-1),
            ["duplicate", "joined"],
            id="by-checksum",
        ),
        pytest.param(
            outcome(1, value="p", event_id="x"),
            outcome(2, value="q", event_id="x", event="paid"),
            ["joined", "joined"],
            id="other-name",
        ),
        pytest.param(
            guardrail(1, value="p", event_id="x"),
            guardrail(2, value="q", event_id="x", guardrail="leak"),
            ["joined", "joined"],
            id="other-guardrail",
        ),
    ],
)
def test_only_the_first_event_with_an_id_counts_per_window_and_topic(first: Row, second: Row, fates: list[str]) -> None:
    chain = close_all(exposure(0), first, second)
    assert [chain.decided[row["value"].decode()] for row in (first, second)] == fates


def test_equal_bytes_at_one_time_without_an_id_are_duplicates_and_the_lower_offset_counts() -> None:
    chain = Chain()
    chain.arrive(exposure(0), guardrail(1, value="same"), outcome(1, value="o"))
    chain.arrive(guardrail(1, value="same"))
    closed = close_whole(chain.given(1000))
    assert [(row["reason"], row["offset"]) for row in closed.unjoined.to_pylist()] == [("duplicate", 1)]
    assert closed.facts["guardrails"].to_pylist() == [1]


def test_identical_events_at_different_times_both_count() -> None:
    """Two alarms without ID and timestamp; only their record times differ."""
    chain = Chain()
    chain.arrive(exposure(0), guardrail(1, value="same"))
    chain.arrive(guardrail(2, value="same"))
    assert close_whole(chain.given(1000)).facts["guardrails"].to_pylist() == [2]


def test_a_repeated_event_outside_the_window_is_not_treated_as_a_duplicate() -> None:
    chain = Chain()
    chain.arrive(exposure(0), outcome(10, event_id="x"))
    chain.close(25)
    chain.arrive(outcome(30, event_id="x"))
    chain.close(1000)
    assert chain.decided["outcome A 30"] == "outside_window"


def test_duplicates_are_excluded_from_counts_and_metrics() -> None:
    contract = with_metrics("m: {event: done, field: x, kind: mean, aggregate: sum, window: 24h, goal: increase}")
    fact = the_fact(
        exposure(0, event_id="a"),
        exposure(5, event_id="a", fallback_used=True),
        outcome(1, event_id="b"),
        outcome(2, event_id="b"),
        guardrail(1, event_id="c"),
        guardrail(2, "B", event_id="c"),
        contract=contract,
    )
    assert (fact["exposures"], fact["fallbacks"], fact["outcomes"], fact["guardrails"]) == (1, 0, 1, 1)
    assert (fact["metrics"], fact["flags"], hour(fact["last_exposure_at"])) == ([("m", 1.0)], [], 0)


# ── Without a window ──────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize("watermarks", [(1000,), (25, 49, 55, 1000), (60, 1000)])
def test_outside_window_does_not_depend_on_when_closes_run(watermarks: tuple[float, ...]) -> None:
    chain = Chain()
    chain.arrive(exposure(0), outcome(30))
    for watermark in watermarks:
        chain.close(watermark)
    assert chain.decided["outcome A 30"] == "outside_window"


@pytest.mark.parametrize("before", [True, False])
def test_an_outcome_long_after_a_window_has_no_exposure_despite_a_later_exposure(before: bool) -> None:  # noqa: FBT001
    chain = Chain()
    chain.arrive(exposure(0), outcome(53))
    chain.close(25)
    if before:
        chain.arrive(exposure(79))
    chain.close(78)
    if not before:
        chain.arrive(exposure(79))
    chain.close(1000)
    assert chain.decided["outcome A 53"] == "no_exposure"


@pytest.mark.parametrize(
    ("hours", "fate"), [pytest.param(47.9, "outside_window", id="within"), pytest.param(48, "no_exposure", id="at-w")]
)
def test_outside_window_covers_one_window_length_after_the_end(hours: float, fate: str) -> None:
    assert close_all(exposure(0), outcome(hours, "B", value="it")).decided["it"] == fate


@pytest.mark.parametrize(
    ("watermark", "fate"),
    [pytest.param(35, None, id="before"), pytest.param(35 + EARLINESS, "no_exposure", id="at-expiry")],
)
def test_an_outcome_without_exposure_waits_as_long_as_a_window(watermark: float, fate: str | None) -> None:
    assert close_all(outcome(10, value="it"), watermark=watermark).decided.get("it") == fate


def test_an_outcome_that_comes_before_its_exposure_joins() -> None:
    chain = Chain()
    chain.arrive(outcome(10))
    chain.close(20)
    chain.arrive(exposure(5))
    chain.close(30)
    assert chain.decided == {"exposure A 5": "joined", "outcome A 10": "joined"}


def test_late_and_unmatched_events_become_dead_letters_with_their_original_record() -> None:
    chain = Chain()
    chain.arrive(exposure(0), outcome(30))
    assert chain.close(55).dead_letters.num_rows == 0
    chain.arrive(
        outcome(1, value="late", key=b"k", headers=[{"key": "h", "value": b"1"}]),
        guardrail(60, value="lonely", key=None),
    )
    letters = chain.close(1000).dead_letters
    assert plain_schema(letters.schema).equals(DEAD_LETTERS)
    kept = {row.pop("value"): row for row in letters.to_pylist()}
    assert kept[b"late"] | {"record_time": 0} == {
        "reason": "late",
        "kind": "outcome",
        "topic": "outcomes",
        "generation": 1,
        "partition": 3,
        "offset": 1,
        "record_time": 0,
        "flag_key": "f",
        "variation": "A",
        "key": b"k",
        "headers": [{"key": "h", "value": b"1"}],
    }
    assert (kept[b"lonely"]["reason"], kept[b"lonely"]["key"]) == ("no_exposure", None)


# ── Facts ─────────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_a_unit_without_an_outcome_is_a_fact() -> None:
    fact = the_fact(exposure(0))
    assert (fact["outcomes"], fact["guardrails"], fact["metrics"], fact["clean"]) == (0, 0, [], True)


def test_a_fact_has_the_route_of_its_first_exposure() -> None:
    fact = the_fact(
        exposure(1, model_route="second", assignment_unit="account", attributes={"plan": "free"}),
        exposure(0, model_route="first", prompt_version="pp", retrieval_profile="rr", attributes={"plan": "paid"}),
    )
    assert (fact["model_route"], fact["prompt_version"], fact["retrieval_profile"]) == ("first", "pp", "rr")
    assert (fact["assignment_unit"], fact["attributes"]) == ("conversation", [("plan", "paid")])


@pytest.mark.parametrize("reverse", [False, True])
def test_exposures_with_equal_times_are_ordered_by_their_checksums(reverse: bool) -> None:  # noqa: FBT001
    events = [
        exposure(0, value="a", checksum=2, model_route="late"),
        exposure(0, value="z", checksum=-1, model_route="early"),
    ]
    assert the_fact(*(events[::-1] if reverse else events))["model_route"] == "early"


def test_a_fact_keeps_the_attributes_that_the_experiment_names() -> None:
    contract = load_contract(VARIATIONS + "experiment: {key: e, owner: t, attributes: [plan, region]}\n", "f.yaml")
    fact = the_fact(
        exposure(0, contract=contract, attributes={"locale": "de", "plan": "paid", "tier": "1"}), contract=contract
    )
    assert fact["attributes"] == [("plan", "paid")]


def test_a_fact_names_contract_version_and_experiment_of_its_window_start() -> None:
    contract = with_window(24)
    fact = the_fact(exposure(0), contract=contract)
    assert (fact["contract_version"], fact["experiment_key"]) == (contract.version, "e")


def test_facts_are_sorted_by_flag_then_window_start() -> None:
    other = load_contract(VARIATIONS.replace("key: f", "key: a"), "a.yaml")
    rows = [exposure(h, unit_id=u, contract=c) for h, u, c in [(3, "x", PLAIN), (1, "y", PLAIN), (9, "z", other)]]
    chain = close_all(*rows, contracts=[PLAIN, other])
    assert [(fact["flag_key"], fact["unit_id"]) for fact in chain.facts] == [("a", "z"), ("f", "y"), ("f", "x")]


# ── Flags ─────────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_a_fallback_contaminates_its_window() -> None:
    fact = the_fact(exposure(0), exposure(1, fallback_used=True, model_route="safe"))
    assert (fact["flags"], fact["fallbacks"], fact["clean"]) == (["fallback_contaminated"], 1, False)


def test_failures_are_counted_and_leave_a_fact_clean() -> None:
    """Otherwise a variation with failing calls would lose the affected units."""
    fact = the_fact(exposure(0, failed=True), exposure(1, failed=False), exposure(2))
    assert (fact["exposures"], fact["failures"], fact["clean"]) == (3, 1, True)


@pytest.mark.parametrize("dimension", ["model_route", "prompt_version", "retrieval_profile"])
def test_a_route_other_than_that_of_the_contract_is_route_drift(dimension: str) -> None:
    assert the_fact(exposure(0), exposure(1) | {dimension: "other"})["flags"] == ["route_drift"]


def test_a_failed_call_is_not_route_drift() -> None:
    """A failed call may not know its route."""
    assert the_fact(exposure(0), exposure(1, failed=True, model_route="none"))["flags"] == []


def test_an_unspecified_route_dimension_never_drifts() -> None:
    contract = load_contract("flag: {key: f, type: string, owner: t, variations: {A: model_a}}\n", "f.yaml")
    fact = the_fact(exposure(0, prompt_version="any", retrieval_profile="any"), contract=contract)
    assert fact["flags"] == []


def test_route_drift_is_judged_by_the_contract_version_of_the_window_start() -> None:
    moved = load_contract(VARIATIONS.replace("model_a", "model_new"), "f.yaml")
    chain = close_all(exposure(0), exposure(1, contract=moved, model_route="model_new"), contracts=[PLAIN, moved])
    assert chain.facts[0]["flags"] == ["route_drift"]


def test_overlapping_windows_of_two_variations_are_a_crossover() -> None:
    assert [fact["flags"] for fact in close_all(exposure(0, "A"), exposure(23, "B")).facts] == [["crossover"]] * 2


def test_adjacent_windows_are_not_a_crossover() -> None:
    assert [fact["flags"] for fact in close_all(exposure(0, "A"), exposure(24, "B")).facts] == [[], []]


def test_a_crossover_is_found_whether_the_other_window_is_open_or_closed() -> None:
    chain = Chain()
    chain.arrive(exposure(0, "A"), exposure(10, "B"))
    chain.close(25)
    chain.close(35)
    assert [fact["flags"] for fact in chain.facts] == [["crossover"], ["crossover"]]


ASSIGNED = VARIATIONS + "  assignment: {unit: conversation_id, eligibleSegment: paid, exclusions: [staff, banned]}\n"


@pytest.mark.parametrize(
    ("unit", "flags"),
    [
        ("conversation", []),
        ("conversation_id", []),
        ("conversationId", []),
        ("Conversation", []),
        ("account", ["assignment_unit_mismatch"]),
    ],
)
def test_spellings_of_an_assignment_unit_are_equivalent(unit: str, flags: list[str]) -> None:
    contract = load_contract(ASSIGNED, "f.yaml")
    assert the_fact(exposure(0, assignment_unit=unit), contract=contract)["flags"] == flags


@pytest.mark.parametrize(
    ("segments", "flags"),
    [
        pytest.param(["paid"], [], id="eligible"),
        pytest.param(["paid", "banned"], ["excluded_unit"], id="excluded"),
        pytest.param(["other"], ["excluded_unit"], id="not-eligible"),
        pytest.param([], [], id="empty"),
        pytest.param(None, [], id="not-given"),
    ],
)
def test_a_unit_is_excluded_by_its_segments(segments: list[str] | None, flags: list[str]) -> None:
    contract = load_contract(ASSIGNED, "f.yaml")
    assert the_fact(exposure(0, segments=segments), contract=contract)["flags"] == flags


LADDER = (
    VARIATIONS
    + """
experiment:
  key: e
  owner: t
  states:
    - {state: offline, from: 2026-01-01T01:00:00Z}
    - {state: ab, from: 2026-01-01T02:00:00Z}
    - {state: cleanup, from: 2026-01-01T03:00:00Z}
"""
)


@pytest.mark.parametrize(
    ("hours", "state", "flags"),
    [
        pytest.param(0.5, None, ["wrong_state"], id="not-begun"),
        pytest.param(1, "offline", ["wrong_state"], id="offline"),
        pytest.param(2, "ab", [], id="running"),
        pytest.param(3, "cleanup", ["wrong_state"], id="cleanup"),
    ],
)
def test_the_state_is_that_of_the_experiment_when_the_window_opened(
    hours: float, state: str | None, flags: list[str]
) -> None:
    contract = load_contract(LADDER, "f.yaml")
    fact = the_fact(exposure(hours), contract=contract)
    assert (fact["state"], fact["flags"]) == (state, flags)


def test_marks_have_a_fixed_order() -> None:
    contract = load_contract(ASSIGNED + LADDER.removeprefix(VARIATIONS), "f.yaml")
    fact = close_all(
        exposure(0, fallback_used=True),
        exposure(1, model_route="x", assignment_unit="account", segments=["staff"]),
        exposure(2, "B"),
        outcome(3, "C"),
        contracts=[contract],
    ).facts[0]
    assert fact["flags"] == [
        "fallback_contaminated",
        "variation_mismatch",
        "route_drift",
        "crossover",
        "assignment_unit_mismatch",
        "excluded_unit",
        "wrong_state",
    ]


# ── Metrics ───────────────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    ("aggregate", "value"),
    [
        ("last", 0.0),
        ("first", 3.0),
        ("sum", 4.5),
        ("mean", 1.5),
        ("max", 3.0),
        ("min", 0.0),
        ("count", 3.0),
        ("any", 1.0),
        ("all", 0.0),
    ],
)
def test_a_metric_aggregates_the_outcomes_of_its_window(aggregate: str, value: float) -> None:
    contract = with_metrics(
        f"m: {{event: done, field: x, kind: mean, aggregate: {aggregate}, window: 24h, goal: increase}}"
    )
    readings = [outcome(h, values={"x": x}) for h, x in [(2, 1.5), (3, 0.0), (1, 3.0)]]
    fact = the_fact(exposure(0), *readings, contract=contract)
    assert fact["metrics"] == [("m", value)]


def test_a_new_aggregate_can_find_its_readings_by_the_sizes_of_their_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    def medians(values, group, sizes):
        return values[np.lexsort((values, group))].take(np.cumsum(sizes) - (sizes + 1) // 2, mode="clip")

    mean = aggregate_traits("mean")
    monkeypatch.setitem(_TRAITS, "mean", mean._replace(reduction=mean.reduction._replace(of_groups=medians)))
    metric = "{{event: done, field: x, kind: mean, aggregate: {}, window: 24h, goal: increase}}".format
    contract = with_metrics(f"a: {metric('sum')}", f"b: {metric('mean')}")
    readings = [outcome(x, values={"x": x}) for x in (9.0, 1.0, 5.0)]  # the oracle still takes their mean
    assert the_fact(exposure(0), *readings, contract=contract)["metrics"] == [("a", 15.0), ("b", 5.0)]


@pytest.mark.parametrize(("aggregate", "value"), [("first", 1.0), ("last", 2.0)])
def test_outcomes_with_equal_times_are_ordered_by_their_checksums(aggregate: str, value: float) -> None:
    contract = with_metrics(
        f"m: {{event: done, field: x, kind: mean, aggregate: {aggregate}, window: 24h, goal: increase}}"
    )
    fact = the_fact(
        exposure(0),
        outcome(1, value="a", checksum=2, values={"x": 2.0}),
        outcome(1, value="b", checksum=-1, values={"x": 1.0}),
        contract=contract,
    )
    assert fact["metrics"] == [("m", value)]


def test_a_metric_counts_only_in_its_own_window() -> None:
    contract = with_metrics(
        "short: {event: done, field: x, kind: mean, aggregate: sum, window: 1h, goal: increase}",
        "long: {event: done, field: x, kind: mean, aggregate: sum, window: 24h, goal: increase}",
    )
    readings = [outcome(h) for h in (0, 0.999, 1)]
    fact = the_fact(exposure(0), *readings, contract=contract)
    assert dict(fact["metrics"]) == {"short": 2.0, "long": 3.0}


def test_a_metric_reads_outcomes_of_its_event_that_have_its_field() -> None:
    contract = with_metrics(
        "m: {event: done, field: x, kind: mean, aggregate: sum, window: 24h, goal: increase}",
        "unread: {event: done, field: z, kind: mean, aggregate: sum, window: 24h, goal: increase}",
    )
    fact = the_fact(
        exposure(0),
        outcome(1, values={"x": 1.0, "y": 5.0}),
        outcome(2, values={"y": 5.0}),
        outcome(3, event="other"),
        guardrail(4, values={"x": 7.0}),
        contract=contract,
    )
    assert fact["metrics"] == [("m", 1.0)]


def test_a_count_without_a_field_counts_events() -> None:
    contract = with_metrics("m: {event: done, kind: mean, aggregate: count, window: 24h, goal: increase}")
    fact = the_fact(exposure(0), outcome(1, values={}), outcome(2), contract=contract)
    assert fact["metrics"] == [("m", 2.0)]


# ── Joined events ─────────────────────────────────────────────────────────────────────────────────────────────────────


def test_a_joined_event_names_its_fact_and_its_record() -> None:
    chain = Chain()
    chain.arrive(exposure(0, attributes={"plan": "paid"}), guardrail(1, "B", confirmed=True))
    rows = {row["kind"]: row for row in chain.close(1000).events.to_pylist()}
    alarm, seen = rows["guardrail"], rows["exposure"]
    assert (alarm["flag_key"], alarm["unit_id"], alarm["fact_variation"]) == ("f", "u", "A")
    assert hour(alarm["window_start"]) == 0
    assert (alarm["topic"], alarm["partition"], alarm["offset"]) == ("guardrails", 3, 0)
    assert (alarm["variation"], alarm["mismatched"], alarm["values"]) == ("B", True, [("value", 1.0)])
    assert (alarm["guardrail"], alarm["severity"], alarm["confirmed"]) == ("unsafe", "severe", True)
    assert (seen["model_route"], seen["fallback_used"], seen["values"]) == ("model_a", False, [])


def test_an_unjoined_event_keeps_its_text() -> None:
    chain = Chain()
    chain.arrive(outcome(0, value='{"é": 1}'))
    (row,) = chain.close(1000).unjoined.to_pylist()
    assert (row["value"], row["reason"], row["partition"], hour(row["event_time"])) == ('{"é": 1}', "no_exposure", 3, 0)


# ── Closes in a row ───────────────────────────────────────────────────────────────────────────────────────────────────


def test_a_decided_event_is_ignored_while_its_segment_still_exists() -> None:
    chain = Chain()
    chain.arrive(exposure(10, unit_id="p"), exposure(30, unit_id="q"))
    chain.close(11)
    chain.close(35)
    assert chain.decided == {"exposure A 10": "joined"}
    chain.close(40)
    chain.close(1000)
    assert chain.decided == {"exposure A 10": "joined", "exposure A 30": "joined"}
    assert len(chain.facts) == 2


def test_a_close_decides_all_events_of_the_window() -> None:
    chain = Chain()
    chain.arrive(exposure(0), exposure(23), outcome(22), outcome(23, "B"))
    chain.close(10)
    chain.close(25)
    for watermark in (26, 40, 60, 1000):
        assert chain.close(watermark).events.num_rows == 0
    assert len(chain.facts) == 1


def test_a_close_returns_the_positions_of_undecided_events() -> None:
    chain = Chain()
    chain.arrive(exposure(5))
    chain.close(6)
    chain.arrive(exposure(40), outcome(6), outcome(41))
    chain.arrive(outcome(42), outcome(2, "C"))
    closed = close_whole(chain.given(31))
    assert closed.waiting.tolist() == [1, 3, 4]
    assert not len(closed.forgotten)


def test_a_late_exposure_next_to_a_closed_window_must_be_dropped_from_its_segment() -> None:
    """Later closes cannot tell from its time or from a window of its variation that it was decided."""
    chain = Chain()
    chain.arrive(exposure(10))
    chain.close(35)
    chain.arrive(exposure(30, "B"), exposure(31, unit_id="other"))
    closed = chain.close(36)
    assert chain.decided["exposure B 30"] == "late"
    assert (closed.waiting.tolist(), closed.forgotten.tolist()) == ([2], [1])


def test_a_retried_close_joins_an_outcome_whose_exposure_has_arrived_meanwhile() -> None:
    chain = Chain()
    chain.arrive(outcome(10))
    assert close_whole(chain.given(36)).unjoined["reason"].to_pylist() == ["no_exposure"]
    chain.arrive(exposure(9))
    chain.close(36)
    assert chain.decided["outcome A 10"] == "joined"


def test_the_time_up_to_which_events_are_decided_follows_the_watermark_and_never_moves_back() -> None:
    chain = close_all(exposure(0), watermark=100)
    assert chain.join.horizons[FLAG] == Horizon(longest_window=24 * HOUR, decided_through=at(75 - EARLINESS))
    longer = with_window(48)
    chain.arrive(contracts=[longer])
    chain.close(110)
    assert chain.join.horizons[FLAG] == Horizon(longest_window=48 * HOUR, decided_through=at(75 - EARLINESS))


def test_residue_contains_the_newly_closed_windows() -> None:
    chain = Chain()
    chain.arrive(exposure(0), exposure(30, "B"))
    assert chain.close(25).residue.to_pylist() == [
        {
            "flag_key": "f",
            "unit_id": "u",
            "variation": "A",
            "window_start": chain.facts[0]["window_start"],
            "window_end": chain.facts[0]["window_end"],
        }
    ]
    assert chain.close(55).residue["variation"].to_pylist() == ["B"]


def test_a_close_without_events_returns_empty_tables_with_their_schemas() -> None:
    closed = close_whole(Chain().given(10))
    assert plain_schema(closed.facts.schema).equals(tables.FACTS)
    assert plain_schema(closed.events.schema).equals(tables.EVENTS)
    assert plain_schema(closed.unjoined.schema).equals(tables.UNJOINED)
    assert not len(closed.waiting)
    assert sum(part.num_rows for part in (closed.facts, closed.events, closed.unjoined)) == 0


def test_closing_everything_decides_all_events_and_still_accepts_later_ones() -> None:
    """Other units, and windows that begin after the closed windows, still accept events."""
    chain = Chain()
    chain.arrive(exposure(100), outcome(100, "B", unit_id="other"))
    closed = chain.close(101, everything=True)
    assert chain.decided == {"exposure A 100": "joined", "outcome B 100": "no_exposure"}
    assert (len(closed.waiting), closed.horizons[FLAG].decided_through) == (0, at(76 - EARLINESS))
    chain.arrive(outcome(101), exposure(101, "C"), exposure(124, value="next"), outcome(125, value="its"))
    chain.arrive(exposure(101, value="new", unit_id="new"), outcome(102, value="of the new", unit_id="new"))
    chain.close(102)
    late = {"outcome A 101": "late", "exposure C 101": "late"}
    assert chain.decided == {"exposure A 100": "joined", "outcome B 100": "no_exposure"} | late
    chain.close(1000)
    assert {chain.decided[name] for name in ("next", "its", "new", "of the new")} == {"joined"}


# ── Sources ───────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_events_are_read_from_files_and_from_memory(tmp_path: Path) -> None:
    rows = [exposure(0) | {"offset": 0}, outcome(1) | {"offset": 0}, guardrail(2) | {"offset": 0}]
    chain = Chain()
    chain.arrive()
    sources = [source(table(rows[:2]), tmp_path / "it's a segment.arrow"), source(table(rows[2:]))]
    closed = close_whole(replace(chain.given(1000), new=sources))
    assert closed.events.num_rows == 3
    assert closed.facts["guardrails"].to_pylist() == [1]


def test_unused_entries_of_dictionaries_are_ignored() -> None:
    """A filtered table keeps its dictionaries: here flag, version and variation of the removed event."""
    other = load_contract(VARIATIONS.replace("key: f", "key: other"), "other.yaml")
    gone = exposure(0, "Z", contract=other) | {"offset": 0}
    both = with_unit_hashes(table([gone, exposure(0) | {"offset": 1}])).cast(SEGMENT)
    chain = Chain()
    chain.arrive()
    closed = close_whole(replace(chain.given(1000), new=[in_memory_segment(both.slice(1))]))
    assert closed.facts["variation"].to_pylist() == ["A"]


def few_among_many() -> list[Row]:
    """Make forty units; only the events of the first are due at hour 25."""
    due = [exposure(0, unit_id="u0"), outcome(1, unit_id="u0"), guardrail(2, "B", value="other", unit_id="u0")]
    rest = [
        make(10, value=f"{make.__name__} {n}", unit_id=f"u{n}") for n in range(1, 40) for make in (exposure, outcome)
    ]
    return [*due, *rest]


def test_only_the_due_units_are_decided() -> None:
    chain = Chain()
    chain.arrive(*few_among_many())
    assert len(chain.close(25).waiting) == 78
    assert chain.decided == {"exposure A 0": "joined", "outcome A 1": "joined", "other": "joined"}
    assert chain.facts[0]["flags"] == ["variation_mismatch"]


def test_due_units_are_found_in_files(tmp_path: Path) -> None:
    chain = Chain()
    chain.arrive(*few_among_many())
    [rows] = chain.join.open_tables
    files = [source(rows.slice(start, 20), tmp_path / f"{start}.arrow") for start in range(0, len(rows), 20)]
    closed = close_whole(replace(chain.given(25), new=[*files, source(rows.slice(0, 0))]))
    assert (closed.facts.num_rows, closed.events.num_rows, len(closed.waiting)) == (1, 3, 78)
