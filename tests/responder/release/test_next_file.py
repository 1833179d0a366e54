"""`evidence release next` changes only the roles in a flag file, and the check of CI passes that edit."""

import re
from datetime import UTC, datetime, timedelta

import pytest

from contracts.errors import EvidenceError
from contracts.flag_files.changes import changes
from contracts.flag_files.exclusions import AttributeValue
from contracts.flags import ContractBook, load_contract
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Split
from contracts.times import to_microseconds
from operations.dev.starter import StarterFlag
from responder.release.approvals import new_step
from responder.release.next_file import NextRelease, next_flag_file, next_test_file

FILE = """\
# Answers in the help centre
flag:
  key: answer
  type: string
  variations:
    v1: "gpt-4o"  # since May
    v2: gpt-4.1
  # In an emergency
  rollback: {defaultVariation: v1}

# The test
experiment:
  key: answer_test
  control: v1
  release: {canary: 5%, test: 14d}
  allocation:
    v1: 0.7  # most users
    v2: 0.3
  # Our metrics
  metrics:
    solved: &solved {event: done, field: solved, kind: proportion, aggregate: last, window: 1h, goal: increase}
    liked: {<<: *solved, field: liked}
"""
NOW = datetime(2026, 6, 7, tzinfo=UTC)
MODEL = NextRelease({"modelRoute": "gpt-5"})


def ended(kind="expand", split=Split(1), text=FILE):  # noqa: B008 - frozen
    flag = PlannedFlag(load_contract(text, "answer.yaml"))
    return PlannedFlag(flag.file, (new_step(flag, kind, split, NOW, by="ada").settled("verified", NOW, ""),))


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_the_winner_becomes_control_and_everything_else_stays(newline):
    expected = FILE
    for old, new in {
        "v2: gpt-4.1\n": "v2: gpt-4.1\n    v3: gpt-5\n",
        "defaultVariation: v1}\n": "defaultVariation: v2}\n  retired: [v1]\n",
        "answer_test\n  control: v1": "answer_test_2\n  control: v2",
        "v2: 0.3": "v3: 0.3",
        "v1: 0.7": "v2: 0.7",
    }.items():
        expected = expected.replace(old, new)
    assert next_flag_file(ended(text=FILE.replace("\n", newline)), MODEL).text == expected.replace("\n", newline)


def test_after_a_loss_control_stays_and_so_do_exclusions():
    pro = AttributeValue("plan", "pro")
    file = next_flag_file(ended("stop", Split.of(0, excluded=[pro])), NextRelease({"promptVersion": "2"}))
    assert (file.control, file.candidates, file.flag.retired, file.exclusions) == ("v1", ["v3"], ("v2",), (pro,))
    assert file.variations["v3"].parts == {"model_route": "gpt-4o", "prompt_version": "2"}


@pytest.mark.parametrize("text", ["null", "1.10", "a: b #", "*x"])
def test_a_model_stays_text(text):
    assert next_flag_file(ended(), NextRelease({"modelRoute": text}, name=text)).variations[text].model_route == text


@pytest.mark.parametrize(
    ("flag", "request_", "problem"),
    [
        (ended("ab", Split(0.3)), MODEL, "has not ended"),
        (ended(), NextRelease({"modelRoute": "gpt-4.1"}), "already runs that route"),
        (ended(), NextRelease(MODEL.route, name="v1"), "was used before"),
        (ended(), NextRelease(MODEL.route, experiment_key="answer_test"), "an earlier release had the key"),
    ],
)
def test_a_wrong_request_is_refused(flag, request_, problem):
    with pytest.raises(EvidenceError, match=problem):
        next_flag_file(flag, request_)


@pytest.mark.parametrize("request_", [MODEL, NextRelease({"promptVersion": "2"})])
@pytest.mark.parametrize(("endings", "fails"), [({}, False), ({"answer": True}, False), ({"answer": False}, True)])
def test_the_check_fails_only_if_the_release_is_known_to_run(request_, endings, fails):
    flag = ended()
    differences = changes(ContractBook([flag.file]), ContractBook([next_flag_file(flag, request_)]), 0, endings)
    assert any(change.restarts or change.effect == "breaking" for change in differences) == fails


def test_the_next_release_can_have_another_goal_and_no_test():
    request = NextRelease({"promptVersion": "p2"}, plan={"goal": "as_good", "test": "none"})
    fix = next_flag_file(ended(text=FILE + "  primaryMetric: liked\n"), request)
    assert (fix.plan.goal, fix.plan.stages, str(fix.metric("liked").margin)) == (
        "as_good",
        ("canary", "expand"),
        "0.03",
    )
    with pytest.raises(EvidenceError, match="liked would inherit"):
        next_flag_file(ended(text=FILE + "  primaryMetric: solved\n"), request)


@pytest.mark.parametrize(("count", "lines"), [(4, 0), (5, 6)])
def test_more_than_five_variations_get_a_line_each(count, lines):
    routes = ", ".join(f"v{number}: model-{number}" for number in range(1, count + 1))
    text = FILE.replace('\n    v1: "gpt-4o"  # since May\n    v2: gpt-4.1', f" {{{routes}}}  # our models")
    rewritten = next_flag_file(ended(text=text), MODEL).text
    variations = rewritten.partition("  variations:")[2].partition("  # In an emergency\n  rollback")[0]
    assert variations.count("\n    v") == lines
    assert "# our models" in variations


def test_variations_may_be_named_by_numbers():
    numbered = FILE.replace("v1", "1").replace("v2", "2")
    assert next_flag_file(ended(text=numbered), MODEL).allocation == {"2": 0.7, "3": 0.3}


def test_a_test_is_skipped_for_one_release_only():
    first = ended()
    hotfix = PlannedFlag(next_flag_file(first, NextRelease(MODEL.route, plan={"test": "none"})), first.records)
    expansion = new_step(hotfix, "expand", Split(1), NOW, by="ada").settled("verified", NOW, "")
    third = next_flag_file(PlannedFlag(hotfix.file, (*first.records, expansion)), NextRelease({"modelRoute": "c"}))
    assert (hotfix.plan.test, third.plan.test) == (None, first.plan.test)


@pytest.mark.parametrize("plan", [{"goal": "better"}, {"goal": "as_good"}, {"goal": "better", "test": "none"}])
def test_a_goal_needs_a_test(plan):
    with pytest.raises(EvidenceError, match="add --test"):
        next_flag_file(ended(text=FILE.replace(", test: 14d", "")), NextRelease(MODEL.route, plan=plan))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("# Answers", "---\n# Answers"),
        ("  type: string", "  type:    string   \n  owner: null"),
        ("{defaultVariation: ", "{ defaultVariation:  "),
        (", kind: proportion", ",\n      kind: proportion"),
        ("  # Our metrics", "  attributes:\n  - plan\n  guardrailMetrics:\n      - liked\n  # Our metrics"),
        ("field: liked}\n", "field: liked }"),
    ],
)
def test_the_authors_layout_stays(old, new):
    expected = next_flag_file(ended(), MODEL).text.replace(old, new)
    assert next_flag_file(ended(text=FILE.replace(old, new)), MODEL).text == expected


@pytest.mark.parametrize("plan", ["canary: 5%\n    test: 14d\n  # The split", "test: 14d\n    # Small\n    canary: 5%"])
def test_a_comment_outlasts_the_field_before_it(plan):
    flag = ended(text=FILE.replace(" {canary: 5%, test: 14d}", f"\n    {plan}"))
    file = next_flag_file(flag, NextRelease(MODEL.route, plan={"test": "none"}))
    assert file.text == next_flag_file(flag, MODEL).text.replace("    test: 14d\n", "")


def test_a_prompt_flag_gets_no_model():
    flag = ended(text=FILE.replace('"gpt-4o"', "{promptVersion: p1}").replace("gpt-4.1", "{promptVersion: p2}"))
    assert next_flag_file(flag, NextRelease({"promptVersion": "p3"})).variations["v3"].parts == {"prompt_version": "p3"}
    with pytest.raises(EvidenceError, match="use --prompt"):
        next_flag_file(flag, NextRelease({"modelRoute": "p3"}))


def starter(tmp_path, **options):
    return StarterFlag("answer", "gpt-4o", "gpt-4.1", **options).save(tmp_path, NOW)


@pytest.mark.parametrize(("winner", "loser"), [("candidate", "control"), ("control", "candidate")])
def test_a_starter_without_a_plan_gets_its_next_tests(tmp_path, winner, loser):
    first, later = starter(tmp_path), NOW + timedelta(days=30)
    second = next_test_file(first, winner, MODEL, later, ())
    assert (second.control, second.allocation, second.flag.retired) == (winner, {winner: 0.5, "v3": 0.5}, (loser,))
    assert (second.experiment_key, second.rollback_target) == ("answer_test_2", winner)
    assert second.states == (("ab", to_microseconds(later)),)
    assert second.experiment.decision_date == later.date() + timedelta(days=28)
    assert re.findall("#.*", second.text) == re.findall("#.*", first.text)
    differences = changes(ContractBook([first]), ContractBook([second]), to_microseconds(later))
    assert not any(change.restarts or change.effect == "breaking" for change in differences)

    request = NextRelease({"modelRoute": "gpt-6"}, plan={"goal": "as_good", "test": "7d"})
    third = next_test_file(second, "v3", request, later, ())
    assert (third.control, third.candidates, third.experiment.goal) == ("v3", ["v4"], "as_good")
    assert (third.experiment.decision_date, str(third.metric("solved").margin)) == (later.date() + timedelta(7), "0.03")


def restarts(before, after):
    differences = changes(ContractBook([before]), ContractBook([after]), to_microseconds(NOW + timedelta(days=1)))
    return any(change.restarts for change in differences)


@pytest.mark.parametrize(
    ("allocation", "winner", "expected"),
    [
        ("allocation: {control: 0.9, candidate: 0.1}", "candidate", {"candidate": 0.9, "v3": 0.1}),
        ("allocation: {control: 0.05, candidate: 0.95}", "candidate", {"candidate": 0.5, "v3": 0.5}),
        ("allocation: {control: 0, candidate: 1}", "candidate", {"candidate": 0.5, "v3": 0.5}),
        ("allocation: {candidate: 1}", "candidate", {"candidate": 0.5, "v3": 0.5}),
        ("allocation: {control: 1}", "control", {"control": 0.5, "v3": 0.5}),
        ("", "candidate", {}),
    ],
)
def test_an_untested_candidate_does_not_inherit_the_winners_users(tmp_path, allocation, winner, expected):
    first = load_contract(re.sub("allocation:.*", allocation, starter(tmp_path).text), "answer.yaml")
    second = next_test_file(first, winner, MODEL, NOW + timedelta(hours=1), ())
    assert (second.allocation, restarts(first, second)) == (expected, False)


@pytest.mark.parametrize(
    ("old", "new", "is_restart"), [("", "third", True), ("third", "third", True), ("", "candidate, third", False)]
)
def test_a_new_key_is_a_restart_while_two_variations_are_left_to_compare(tmp_path, old, new, is_restart):
    text = starter(tmp_path).text.replace("gpt-4.1}", "gpt-4.1, third: gpt-5}\n  retired: [RETIRED]")
    text = text.replace("candidate: 0.5", "candidate: 0.25, third: 0.25")
    before = load_contract(text.replace("RETIRED", old), "answer.yaml")
    after = load_contract(text.replace("RETIRED", new).replace("answer_test", "answer_trial"), "answer.yaml")
    assert restarts(before, after) == is_restart


def test_the_states_of_the_last_test_are_replaced():
    states = (
        "states:\n    - {state: ab, from: 2026-05-01T00:00:00Z}\n    - {state: decision, from: 2026-06-01T00:00:00Z}"
    )
    file = load_contract(FILE.replace("release: {canary: 5%, test: 14d}", states), "answer.yaml")
    assert next_test_file(file, "v2", MODEL, NOW, ()).states == (("ab", to_microseconds(NOW)),)


def test_the_starter_with_a_plan_gets_its_next_release(tmp_path):
    flag = ended(text=starter(tmp_path, plan={"canary": "5%", "test": "28d"}).text)
    assert next_flag_file(flag, MODEL).allocation == {"candidate": 0.5, "v3": 0.5}


@pytest.mark.parametrize(
    ("winner", "plan", "problem"),
    [
        ("v9", {}, "not in the test"),
        ("control", {"test": "none"}, "need a release plan"),
        ("control", {"test": "x"}, "no duration"),
        ("control", {"test": "0d"}, "no duration"),
    ],
)
def test_a_wrong_request_without_a_plan_is_refused(tmp_path, winner, plan, problem):
    with pytest.raises(EvidenceError, match=problem):
        next_test_file(starter(tmp_path), winner, NextRelease(MODEL.route, plan=plan), NOW, ())
