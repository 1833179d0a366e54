"""Compares what each flag serves with the exposures that arrive: the first link of the guard chain."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from copy import copy
from functools import cached_property
from typing import Final, NamedTuple

from contracts.durations import MINUTE, SECOND, Instant
from contracts.errors import EvidenceError
from contracts.flags import UNUSED_STATES, Contract
from contracts.releases.planned_flags import PlannedFlag
from contracts.times import to_datetime
from responder.flag_services.splits import SplitService, Targeting
from responder.release.situation import ServiceReport
from responder.release.witnesses import ReleaseWitnesses
from responder.traffic.silence import SilenceTest
from responder.traffic.topics import SeenExposure
from sinks.health_reader import HealthReader
from sinks.responder_presence import ResponderPresence, ShareSource, WatchedVariation, leading_presence, read_presences

_ASK_INTERVAL: Final = 30 * SECOND

type _Variations = Collection[tuple[str, str | None]]
"""Pairs of flag and variation. None stands for all candidates."""


class ServedShares(NamedTuple):
    """The share of each variation that has users. With the source `traffic`, a share is only an upper limit."""

    source: ShareSource
    shares: Mapping[str, float]
    inexact: Collection[str] = ()
    """The variations from which a targeting rule may take an unknown number of users."""


class SilenceWatch:
    """One thread calls `ask_service`, and another `update`, so a slow flag service does not delay reading Kafka."""

    def __init__(self, witnesses: ReleaseWitnesses, health: HealthReader) -> None:
        self._health = health
        self._witnesses = witnesses
        self._asked_at: dict[str, Instant] = {}
        self._reports = witnesses.service_reports
        self._tests: dict[tuple[str, str], SilenceTest] = {}
        self._variations: list[WatchedVariation] | None = None

    @property
    def variations(self) -> list[WatchedVariation]:
        """What the last update has found; before the first update, what the last responder had found."""
        if self._variations is None:
            return [*self._last_presence.variations] if self._last_presence else []
        return self._variations

    @cached_property
    def _last_presence(self) -> ResponderPresence | None:
        with suppress(EvidenceError):  # the traffic will show a silence again
            return leading_presence(read_presences(self._witnesses.storage))
        return None

    def flags(self, now: Instant) -> list[Contract]:
        """Return the flags that have rollback rules or a plan, and whose state expects exposures."""
        released = self._witnesses.tracker.released
        return [
            contract
            for contract in released.book
            if (contract.rollback_rules or contract.flag_key in released.planned) and _is_in_use(contract, now)
        ]

    def ask_service(self, now: Instant) -> None:
        """Read the targeting of the flag that has waited longest, among those that the conductor does not read."""
        policy, tracker = self._witnesses.policy, self._witnesses.tracker
        flags = [flag for flag in self.flags(now) if not (policy.splits and tracker.flag(flag.flag_key))]
        contract = min(flags, key=lambda flag: self._asked_at.get(flag.flag_key, 0), default=None)
        if contract is None or not isinstance(policy.service, SplitService):
            return
        if now - self._asked_at.get(contract.flag_key, 0) >= _ASK_INTERVAL:
            self._asked_at[contract.flag_key] = now
            self._witnesses.ask(policy.service, tracker.flag(contract.flag_key) or PlannedFlag(contract))

    def update(self, exposures: Sequence[SeenExposure], withdrawn: _Variations, now: Instant) -> None:
        """Take the exposures that were just read, and judge each variation. See `RollbackLoop.withdrawn`."""
        if not self._witnesses.tracker.released.book:  # the lake's flag files are not read yet
            return
        if self._variations is None:
            self._recall(now)
        by_flag = defaultdict[str | None, list[SeenExposure]](list)
        for exposure in exposures:
            if not exposure.is_excluded:
                by_flag[exposure.flag].append(exposure)

        tests = {}
        for contract in self.flags(now):
            served = self._served(contract, withdrawn, now)
            for name in contract.variations.keys() - {*contract.flag.retired}:
                key = contract.flag_key, name
                initial = WatchedVariation(*key, served.shares.get(name, 0), served.source, since=now)
                if self._variations is not None:  # the flag has just come into use
                    initial.former_shares = ((now, 0),)
                tests[key] = self._tests.get(key) or SilenceTest(initial)
                self._follow(tests[key], contract, served, by_flag[contract.flag_key], now)

        self._tests = tests
        self._variations = [copy(tests[key].state) for key in sorted(tests)]

    def _recall(self, now: Instant) -> None:
        """Continue from the last responder. After a long absence, only a silence that it had noticed goes on."""
        was_running = self._last_presence and self._last_presence.is_running(to_datetime(now))
        for state in map(copy, self.variations):
            if not state.noticed_at and not was_running:
                state.since = now
            self._tests[state.flag_key, state.variation] = SilenceTest(state)

    def _follow(
        self,
        test: SilenceTest,
        contract: Contract,
        served: ServedShares,
        exposures: Sequence[SeenExposure],
        now: Instant,
    ) -> None:
        state = test.state
        is_candidate = state.variation in contract.candidates
        # A control without a route, such as `false`, may switch the feature off, and then never has exposures.
        has_exposures = is_candidate or bool(contract.variations[state.variation].parts)
        is_exact = state.variation not in served.inexact
        is_declared = is_exact or self._witnesses.tracker.flag(state.flag_key) is not None
        source = served.source if has_exposures and is_declared else "traffic"

        # Until the flag service has answered, a restarted responder keeps the share that it last knew.
        if state.flag_key in self._reports or not isinstance(self._witnesses.policy.service, SplitService):
            test.expect(served.shares.get(state.variation, 0), source, now, is_exact=is_exact)
        if not state.share:
            return

        test.add(exposures, served.shares, self._witnesses.traffic.units_of(state.flag_key))
        relay = self._health.records.relay
        if relay is None or relay.through > state.since + MINUTE:  # otherwise its exposures may wait in the relay
            test.judge(now, is_candidate=is_candidate)

    def _served(self, contract: Contract, withdrawn: _Variations, now: Instant) -> ServedShares:
        """Return what the flag service serves. If that is unknown, the plan stands in, or else the flag's state."""
        report = self._reports.get(contract.flag_key, ServiceReport())
        if report.is_disabled or (report.targeting and not report.targeting.is_on):
            return ServedShares("service", {})

        # A rule with a split of its own may give any variation any share.
        has_rule_split = report.targeting and not all(rule.variation for rule in report.targeting.rules)
        if report.targeting and not has_rule_split:
            return _read_shares(report.targeting, contract)
        if flag := self._witnesses.tracker.flag(contract.flag_key):
            return _approved_shares(flag)._replace(inexact=contract.variations if has_rule_split else ())

        names = {*contract.candidates}
        if contract.control and contract.state_at(now) in {None, "canary", "ab"}:
            names.add(contract.control)
        for flag_key, variation in withdrawn:
            if flag_key == contract.flag_key:
                names -= {variation} if variation else {*contract.candidates}
        return ServedShares("traffic", dict.fromkeys(names, 1))


def _is_in_use(contract: Contract, now: Instant) -> bool:
    return not contract.states or contract.state_at(now) not in UNUSED_STATES or contract.serves_winner_at(now)


def _read_shares(targeting: Targeting, contract: Contract) -> ServedShares:
    """Return the shares of a flag's split. A rule for users whom the flag file includes lowers the other shares."""
    audiences = targeting.audiences
    compared = [name for name in (contract.control, *contract.candidates) if name]
    shares = {name: audiences[name].share for name in compared if name in audiences and audiences[name].share}

    excluded = {*contract.excluded_values}
    targeted = {rule.variation for rule in targeting.rules if not rule.segments or {*rule.segments} - excluded}
    return ServedShares("service", shares, inexact=[name for name in shares if targeted - {name}])


def _approved_shares(flag: PlannedFlag) -> ServedShares:
    """Return the shares of a release's last step. A person may already have applied a pending step."""
    step_log = flag.step_log
    possible = [step_log.split.share, (step_log.pending or step_log).split.share]
    shares = {flag.candidate: min(possible), flag.control: 1 - max(possible)}
    return ServedShares("plan", {name: share for name, share in shares.items() if share})
