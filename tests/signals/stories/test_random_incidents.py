"""An incident's story agrees with the logs of the service and of its flag, whatever people and responders do."""

import random
from itertools import pairwise

import pytest

from contracts.durations import MINUTE, SECOND
from contracts.times import to_datetime, to_microseconds
from readout.show import incident_words, story_words
from signals.responses import MAX_STRAY_REQUESTS
from tests.support.incident_deployment import IncidentDeployment

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

SHORTEST_PAUSE = 40 * SECOND
"""A shorter pause that nobody is known to have caused need not be found."""


def play(world, draw):
    """Undo, stop and restart at random times. The candidate ends without users."""
    world.begin_harm()
    for _ in range(draw.randint(3, 7)):
        world.run(draw.choice([15, 25, 45, 70, 130, 240]) * SECOND)
        if draw.random() < 0.3:
            world.restart_responder(apply=draw.choice([None, None, not world.apply]))
        elif not world.is_rolled_back():
            stop(world, draw)
        else:
            last = world.changes[-1]
            world.run(last.at + (20 * SECOND if last.by != "a person" else SHORTEST_PAUSE) - world.time)
            world.undo()
            world.run(15 * SECOND)
    if not world.is_rolled_back():
        stop(world, draw)
    world.run(3 * MINUTE)


def stop(world, draw):
    if world.has_plan and world.apply and draw.random() < 0.5 and not world.desk.read().step_log.pending:
        world.desk.stop(to_datetime(world.time), "kim", None)
        world.run(30 * SECOND, until=world.is_rolled_back)
    if not world.is_rolled_back():
        world.stop_by_hand()


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("apply", [True, False], ids=["apply", "dry run"])
@pytest.mark.parametrize("has_plan", [True, False], ids=["plan", "no plan"])
def test_each_end_is_right_and_no_actor_is_named_who_did_not_act(tmp_path, monkeypatch, has_plan, apply, seed):
    world = IncidentDeployment(tmp_path, monkeypatch, has_plan=has_plan, apply=apply, seed=seed)
    play(world, random.Random(f"{has_plan} {apply} {seed}"))  # noqa: S311

    status = world.incident()
    story = status.story
    served = [(start, end) for start, end in pairwise(world.changes) if start.serves_candidate]
    assert len(story.spans) == len(served)
    for span, (start, end) in zip(story.spans, served, strict=True):
        requests = [time for time in world.requests if start.at <= time < end.at]
        assert len(requests) > MAX_STRAY_REQUESTS
        assert (span.first, span.last, span.requests) == (requests[0], requests[-1], len(requests))
        assert (span.end, span.stopped_at) == ("stopped", None if end.by == "a person" else end.at)

    # The responder writes the flag for kim too.
    writes = {change.at for change in world.changes if change.by == "the responder"}
    orders = [step.approved_us for step in (world.desk.read().records if has_plan else ()) if step.by == "kim"]
    assert {action.at for action in story.actions if action.kind == "rollback"} == writes
    for action in story.actions:
        is_ordered = any(0 <= action.at - order <= 30 * SECOND for order in orders)
        assert action.by == "the responder" or (action.by == "kim" and is_ordered)

    events = story_words.list_events(status)
    title = story_words.headline(status, world.time)
    stops = [to_microseconds(event.at) for event in events if event.kind == "stop"]
    assert stops == [span.stopped_at or span.last for span in story.spans]
    assert title.startswith("Requests of candidate stopped") == (served[-1][1].by == "a person")
    assert "To stop at once" not in incident_words.next_actions(status.incident.main_signal, status, None)

    world.restart_responder(apply=False)
    world.run(90 * SECOND)
    later = world.incident()
    assert (later.story.spans, later.story.actions) == (story.spans, story.actions)
