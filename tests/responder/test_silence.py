"""When the lack of a variation's exposures counts as a silence."""

from itertools import count

import pytest

from contracts.durations import DAY, HOUR, MINUTE, SECOND
from readout.decide.release.excess import UnitExposure
from responder.traffic.silence import SilenceTest
from responder.traffic.topics import SeenExposure
from sinks.responder_presence import WatchedVariation


class Traffic:
    """The candidate's test, with a new user for each request."""

    def __init__(self, share, source="service"):
        self.now, self.users, self.units = 1_000 * DAY, count(), []
        self.test = SilenceTest(WatchedVariation("route", "candidate", share, source, self.now))

    def run(self, minutes, duration=0, **per_minute):
        """Let minutes pass with these requests of each variation. Return whether the candidate is silent."""
        for _ in range(minutes):
            self.now += MINUTE
            names = [name for name, requests in per_minute.items() for _ in range(requests)]
            times = {"event_time": self.now - duration, "arrived_at": self.now}
            exposures = [
                SeenExposure("route", name, 0, duration, unit_id=next(self.users) + 1, **times) for name in names
            ]
            self.units += [UnitExposure(self.now, name, (), is_excluded=False) for name in names]
            self.test.add(exposures, {"control", "candidate"}, self.units[-1_000:])
            self.test.judge(self.now, is_candidate=True)
        return bool(self.test.state.noticed_at)

    def stop_and_resume(self, after):
        """Return whether steady traffic that stops at once is a silence. It resumes `after` its start."""
        start = self.now
        self.run(5, candidate=10)
        is_silent = self.run(4)
        self.now = start + after
        return is_silent


@pytest.mark.parametrize(("share", "needed"), [(0.01, 1_535), (0.05, 301), (0.5, 23)])
def test_a_silence_needs_witnesses_whose_chance_is_one_in_five_million(share, needed):
    traffic = Traffic(share)
    traffic.run(1, control=needed - 1)
    assert not traffic.run(10)
    assert traffic.run(1, control=1)


def test_a_silence_lasts_three_minutes_from_its_first_witness():
    traffic = Traffic(0.5)
    traffic.run(60)
    assert not traffic.run(3, control=1_000)
    assert traffic.run(1, control=1_000)
    assert not traffic.run(1, candidate=1)


def test_a_slow_candidate_gets_the_time_that_its_requests_take():
    traffic = Traffic(0.5)
    traffic.run(1, duration=10 * MINUTE, candidate=5)
    assert not traffic.run(13, control=100)
    assert traffic.run(1, control=100)


def test_old_conversations_of_a_stopped_variation_and_replays_are_no_witnesses():
    traffic = Traffic(0.5)
    assert not traffic.run(10, retired=100)
    assert not traffic.run(10, duration=HOUR, control=100)


def test_witnesses_of_a_small_share_do_not_count_for_a_larger_share():
    traffic = Traffic(0.01)
    traffic.run(10, control=10)
    traffic.test.expect(0.5, "service", traffic.now)
    assert not traffic.run(3, control=10)
    assert traffic.run(1, control=10)


def test_without_a_known_share_only_a_variation_that_had_users_is_silent_and_for_a_day():
    traffic = Traffic(1, "traffic")
    assert not traffic.run(10, control=200)
    traffic.run(5, control=190, candidate=10)
    assert traffic.run(4, control=190)

    traffic.now += DAY
    assert not traffic.run(10, control=190)


@pytest.mark.parametrize(("per_minute", "is_silent"), [(4, False), (5, True)])
def test_a_candidate_with_all_users_is_silent_unless_its_traffic_has_faded(per_minute, is_silent):
    traffic = Traffic(1)
    traffic.run(30, candidate=100)
    traffic.run(10, candidate=per_minute)
    assert not traffic.run(2)
    assert traffic.run(1) == is_silent
    assert traffic.run(600) == is_silent


class Regulars(Traffic):
    """The same 130 users each make a request per minute. The candidate has 13 of them."""

    def run(self, minutes, serves="candidate"):
        for _ in range(minutes):
            self.now += MINUTE
            names = {f"u{user}": "control" if user % 10 else serves for user in range(130)}
            times = {"event_time": self.now, "arrived_at": self.now}
            exposures = [SeenExposure("route", name, 0, unit_id=unit, **times) for unit, name in names.items() if name]
            units = [UnitExposure(self.now, name or "candidate", (), is_excluded=False) for name in names.values()]
            self.test.add(exposures, {"control", "candidate"}, units)
            self.test.judge(self.now, is_candidate=True)
        return bool(self.test.state.noticed_at)


@pytest.mark.parametrize(("share", "source"), [(0.1, "service"), (1, "traffic")])
@pytest.mark.parametrize(("serves", "is_silent"), [(None, True), ("control", False)])
def test_a_few_regular_users_are_missed_unless_they_get_control(share, source, serves, is_silent):
    traffic = Regulars(share, source)
    assert not traffic.run(10)
    assert traffic.run(4, serves) == is_silent
    assert traffic.run(60, serves) == is_silent


def test_without_a_known_share_a_silence_right_after_a_ramp_is_noticed():
    traffic = Traffic(1, "traffic")
    traffic.run(30, control=49, candidate=1)
    traffic.run(1, control=25, candidate=25)
    assert traffic.run(4, control=25)


@pytest.mark.parametrize(("controls", "is_silent"), [(0, False), (1, True)])
def test_the_end_of_all_traffic_is_no_silence_of_a_candidate_with_most_users(controls, is_silent):
    traffic = Traffic(0.7)
    traffic.run(10, control=6, candidate=14)
    assert traffic.run(3, control=controls) == is_silent
    assert traffic.run(60, control=controls) == is_silent


def test_a_daily_closing_time_alarms_once_and_hides_no_outage_at_another_time():
    traffic = Traffic(1)
    pauses = [DAY + 20 * MINUTE, DAY - 10 * MINUTE, 18 * HOUR, 10 * MINUTE, HOUR]
    assert [*map(traffic.stop_and_resume, pauses)] == [True, False, False, True, True]


def test_traffic_that_comes_in_bursts_alarms_three_times_until_it_has_been_steady_for_two_weeks():
    traffic = Traffic(1)
    pauses = [3 * HOUR, 3 * HOUR, 3 * HOUR, 15 * DAY + SECOND, HOUR]
    assert [*map(traffic.stop_and_resume, pauses)] == [True, True, True, False, True]


@pytest.mark.parametrize("pauses", [[9 * MINUTE] * 20, [9 * MINUTE, 9 * MINUTE, DAY - 18 * MINUTE] * 4])
def test_a_frequent_job_alarms_three_times_in_all(pauses):
    assert sum(map(Traffic(1).stop_and_resume, pauses)) == 3


def test_an_outage_that_came_and_went_three_times_hides_no_later_outage():
    traffic = Traffic(1)
    assert all(map(traffic.stop_and_resume, [9 * MINUTE] * 3))
    traffic.run(120, candidate=10)
    assert traffic.run(4)


def test_one_long_run_of_a_frequent_job_alarms_nobody():
    traffic = Traffic(1)
    assert sum(map(traffic.stop_and_resume, [9 * MINUTE] * 20)) == 3
    traffic.run(120, candidate=10)
    assert not traffic.run(4)


@pytest.mark.parametrize(
    ("former", "share", "is_guess"), [(0, 0.5, True), (0.01, 0.5, True), (0.2, 0.5, False), (0.5, 1, False)]
)
def test_a_silence_after_a_ramp_only_warns_if_the_former_share_explains_it(former, share, is_guess):
    traffic = Traffic(former)
    traffic.run(3, control=30, candidate=int(60 * former))
    traffic.test.expect(share, "plan", traffic.now)
    assert traffic.run(4, control=int(60 * (1 - share)))
    assert traffic.test.state.is_guess == is_guess


def test_a_share_that_grows_every_five_minutes_hides_no_hang():
    traffic = Traffic(0)
    for share in (0.1, 0.2):
        traffic.test.expect(share, "service", traffic.now)
        assert traffic.run(5, control=60)
    assert not traffic.test.state.is_guess
