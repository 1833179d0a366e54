"""The attempts and call outcomes of some units, and which attempt each outcome belongs to. Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import ClassVar, Final, NamedTuple, Self

import numpy as np
import pyarrow as pa

from export.rows.request_rules import RequestRules
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers
from unit_metrics.kernel.arrays import Floats, hash_rows, is_set, min_by_group, number_hashes
from unit_metrics.kernel.call_outcomes import CallOutcomes, durations
from unit_metrics.kernel.calls import NO_KEY, PART_BITS, Attempts
from unit_metrics.kernel.event_rows import ANY_VARIATION
from unit_metrics.kernel.usage import RequestMembers

TOKEN_COLUMNS: Final = ("input_tokens", "cached_input_tokens", "output_tokens")
CALL_TOKEN_COLUMNS: Final = (*TOKEN_COLUMNS, "cache_write_tokens", "reasoning_tokens")
"""Only `model_calls` has the last two."""
USAGE_COLUMNS: Final = (*CALL_TOKEN_COLUMNS, "cost")
"""The columns of outcomes that add up."""

_MAX_COUNT: Final = 2**62


@dataclass
class Outcomes(CallOutcomes):
    """Call outcomes, with the values that only the export reads. An unknown number is NaN."""

    input_tokens: Floats
    cached_input_tokens: Floats
    output_tokens: Floats
    cache_write_tokens: Floats
    reasoning_tokens: Floats
    time_to_first_token: Floats
    model_calls: Floats
    is_abandoned: Booleans
    is_from_gateway: Booleans
    is_listed: Booleans
    version: Integers

    USAGE_COLUMNS: ClassVar = (*USAGE_COLUMNS, "tokens")

    @property
    def shows_call(self) -> Booleans:
        return super().shows_call | self.is_listed


class CallPiece(NamedTuple):
    """Some calls as they were read. Their `unit` is a hash of the ID, and `variation` of the flag and variation."""

    exposures: pa.Table
    attempts: Attempts
    reports: pa.Table
    outcomes: Outcomes
    """The two tables have the texts of the attempts and of the outcomes."""

    def share(self, number: int, shares: int) -> Self:
        has_attempt, has_outcome = ((rows.unit >> 32) % shares == number for rows in (self.attempts, self.outcomes))
        return type(self)(
            self.exposures.filter(has_attempt),
            self.attempts.at(has_attempt),
            self.reports.filter(has_outcome),
            self.outcomes.at(has_outcome),
        )


@dataclass(frozen=True)
class Calls:
    """All attempts and call outcomes that some units have in some hours, under all flags.

    An attempt's `unit` stands for its flag, unit and variation. An outcome without a flag appears once for each flag
    that has the request which it names. Requests without a variation count as one further flag.
    """

    exposures: pa.Table
    attempts: Attempts
    reports: pa.Table
    outcomes: Outcomes
    attempt: Integers
    """The row of each outcome's attempt; -1 if it has none."""
    rules: Mapping[str, RequestRules]
    """The rules of each version of a flag file."""

    @classmethod
    def of(cls, pieces: Sequence[CallPiece], rules: Mapping[str, RequestRules]) -> Self:
        exposures = pa.concat_tables(piece.exposures for piece in pieces).unify_dictionaries().combine_chunks()
        reports = pa.concat_tables(piece.reports for piece in pieces).unify_dictionaries().combine_chunks()
        attempts = Attempts.followed_by(*(piece.attempts for piece in pieces))
        outcomes = Outcomes.followed_by(*(piece.outcomes for piece in pieces))
        if outcomes.is_from_gateway.any():
            is_kept, outcomes = _turn_logs_into_bills(attempts, outcomes)
            exposures, attempts = exposures.filter(is_kept), attempts.at(is_kept)
        flagless, their_attempts = _pair_flagless(outcomes, attempts, DictionaryColumn.encode(exposures["flag_key"]))

        is_bill = outcomes.is_bill
        owners = number_hashes(np.concatenate([hash_rows(rows.unit, rows.variation) for rows in (attempts, outcomes)]))
        attempts.unit, outcomes.unit = np.split(owners, [len(attempts)])
        attempts.variation, outcomes.variation = np.split(np.zeros_like(owners), [len(attempts)])
        attempt = outcomes.find_attempts(attempts)
        outcomes.variation[is_bill] = ANY_VARIATION
        if len(flagless):
            others = np.setdiff1d(np.arange(len(outcomes)), flagless)
            rows = np.append(others, flagless)
            reports = reports.take(rows)
            outcomes = outcomes.at(rows)
            attempt = np.append(attempt[others], their_attempts)
        return cls(exposures, attempts, reports, outcomes, attempt, rules)

    @cached_property
    def paired(self) -> Calls:
        """These calls, without the outcomes that have no attempt, and after `settle_bills`."""
        is_paired = self.attempt >= 0
        attempt = self.attempt[is_paired]
        sent = self.outcomes.at(is_paired)
        settled = self.with_requests(sent, attempt).settle_bills(self.attempts, attempt)
        outcomes = replace(settled, request_key=sent.request_key)
        reports = self.reports if is_paired.all() else self.reports.filter(is_paired)
        return replace(self, reports=reports, outcomes=outcomes, attempt=attempt)

    def with_requests(self, outcomes: Outcomes, attempt: Integers) -> Outcomes:
        """Give the clients' outcomes their attempt's request, by which a gateway's bill may repeat them."""
        requests = np.where(outcomes.is_from_client, self.attempts.request_key[attempt], outcomes.request_key)
        return replace(outcomes, request_key=requests)

    def with_each_bill_once(self) -> Calls:
        """Return the `paired` calls, in which a bill's usage counts in only one run of its request.

        A request may have several runs, such as a flag's answer and a title without a flag. The title's bill repeats
        the title's call, so it is no further call of the answer. A bill that repeats no call goes to the nearest run.
        """
        paired = self.paired
        sent = self.outcomes.at(self.attempt >= 0)
        rows = np.flatnonzero(sent.is_bill & sent.has_usage)
        if not len(rows):
            return paired

        bills, attempt = sent.at(rows), paired.attempt[rows]
        bill = number_hashes(hash_rows(bills.unit, bills.time, bills.call_id, bills.request_key, bills.tokens))
        distance = np.abs(bills.time - durations(bills.latency) - self.attempts.time[attempt])
        distance += is_set(self.exposures["flag_key"].is_null())[attempt]  # in a tie, the flag's run gets the bill
        distance[~paired.outcomes.has_usage[rows]] = -1  # it repeats a call
        surplus = rows[distance > min_by_group(distance, bill, len(rows))[bill]]

        usage = {name: getattr(paired.outcomes, name).copy() for name in Outcomes.USAGE_COLUMNS}
        for values in usage.values():
            values[surplus] = np.nan
        return replace(paired, outcomes=replace(paired.outcomes, **usage))

    @property
    def by_attempt(self) -> RequestMembers:
        """Aggregates the outcomes by attempt. All must be `paired`."""
        return RequestMembers(self.attempt, len(self.attempts))


def as_counts(numbers: Floats) -> pa.Array:
    """Return whole numbers, with null for NaN."""
    is_known = np.abs(numbers) < _MAX_COUNT
    return pa.array(np.where(is_known, numbers, 0).round().astype(np.int64), mask=~is_known)


def _turn_logs_into_bills(attempts: Attempts, outcomes: Outcomes) -> tuple[Booleans, Outcomes]:
    """Make bills of a gateway's requests that a client has recorded too. Also return which attempts remain."""
    of_clients = attempts.at(np.isin(attempts.call_id, outcomes.call_id[outcomes.is_from_client]))
    recorded = hash_rows(of_clients.unit, of_clients.request_key >> PART_BITS)
    is_bill = outcomes.is_from_gateway & (outcomes.request_key != NO_KEY)
    is_bill &= np.isin(hash_rows(outcomes.unit, outcomes.request_key >> PART_BITS), recorded)

    is_kept = ~np.isin(attempts.call_id, outcomes.call_id[is_bill])
    return is_kept, replace(outcomes, variation=np.where(is_bill, ANY_VARIATION, outcomes.variation))


def _pair_flagless(outcomes: Outcomes, attempts: Attempts, flags: DictionaryColumn) -> tuple[Integers, Integers]:
    """Return each pair of an outcome without a flag and the attempt that it has under some flag, as two columns."""
    rows = np.flatnonzero(outcomes.is_bill & (outcomes.request_key != NO_KEY))
    pairs = [np.empty((2, 0), np.int64)]
    if len(rows):
        flagless = outcomes.at(rows)
        candidates = np.flatnonzero(np.isin(attempts.unit, flagless.unit))
        for code in np.unique(flags.codes[candidates]):
            of_flag = candidates[flags.codes[candidates] == code]
            found = flagless.find_in_requests(attempts.at(of_flag))
            pairs.append(np.stack([rows[found >= 0], of_flag[found[found >= 0]]]))
    outcome_rows, attempt_rows = np.concatenate(pairs, axis=1)
    return outcome_rows, attempt_rows
