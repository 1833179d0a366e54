"""With the real GrowthBook SDK, the variations of experiments become assignments."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

import pytest
from growthbook import Experiment, FeatureResult, GrowthBook, GrowthBookClient, Options, UserContext

from evidence_client import Assignments, Evidence, MemoryPublisher, Route
from evidence_client.growthbook import Views

FLAG: Final = "support_answer_model_route"
EXPERIMENT: Final = "support_answer_model_route_2026_06"
ROUTES: Final = [
    {"modelRoute": "support_model_a", "promptVersion": "support_v3", "retrievalProfile": "baseline"},
    {"modelRoute": "support_model_b", "promptVersion": "support_v3", "retrievalProfile": "baseline"},
]
META: Final = [{"key": "control"}, {"key": "candidate"}]


def features(*rules: dict[str, Any]) -> dict[str, Any]:
    return {FLAG: {"defaultValue": ROUTES[0], "rules": list(rules)}, "dark_mode": {"defaultValue": True}}


def split(**more: Any) -> dict[str, Any]:  # any part of a rule
    """Return a rule that assigns every conversation to the candidate."""
    rule = {"key": EXPERIMENT, "variations": ROUTES, "weights": [0.0, 1.0], "hashAttribute": "conversation_id"}
    return rule | {"meta": META} | more


@pytest.fixture
def views() -> Views:
    return Views(Assignments({FLAG: "conversation", "inline": "conversation"}, attributes=["plan"]))


@pytest.fixture
def opened() -> Iterator[list[GrowthBook]]:
    clients: list[GrowthBook] = []
    yield clients
    for client in clients:
        client.destroy()


def client_for(views: Views, opened: list[GrowthBook], *rules: dict[str, Any], **more: Any) -> GrowthBook:  # any option
    client = GrowthBook(
        attributes={"conversation_id": "conv_1", "plan": "pro", "email": "a@example.org"},
        features=features(*rules),
        on_experiment_viewed=views.viewed,
        on_feature_usage=views.used,
        **more,
    )
    opened.append(client)
    return client


def test_an_experiment_view_creates_an_assignment_but_publishes_nothing(views: Views, opened: list[GrowthBook]) -> None:
    client = client_for(views, opened, split())
    assert client.get_feature_value(FLAG, None) == ROUTES[1]
    found = views.assignments.of(FLAG, "conv_1")
    assert found is not None
    assert (found.flag_key, found.experiment_key, found.unit_id) == (FLAG, None, "conv_1")
    assert (found.variation, found.assignment_unit, found.attributes) == ("candidate", "conversation", {"plan": "pro"})
    assert found.promised == Route("support_model_b", "support_v3", "baseline")


def test_either_callback_alone_stores_the_assignment(views: Views) -> None:
    for callback in ({"on_experiment_viewed": views.viewed}, {"on_feature_usage": views.used}):
        client = GrowthBook(attributes={"conversation_id": str(callback)}, features=features(split()), **callback)
        client.get_feature_value(FLAG, None)
        client.destroy()
        assert views.assignments.of(FLAG, str(callback)) is not None


def test_variations_without_a_key_are_mapped_to_configured_names(opened: list[GrowthBook]) -> None:
    views = Views(Assignments({FLAG: "conversation"}), variations={"0": "control", "1": "candidate"})
    client_for(views, opened, split(meta=None)).get_feature_value(FLAG, None)
    found = views.assignments.of(FLAG, "conv_1")
    assert found is not None
    assert found.variation == "candidate"


def test_an_experiment_without_a_feature_has_its_own_key(views: Views, opened: list[GrowthBook]) -> None:
    client_for(views, opened).run(
        Experiment(key="inline", variations=["a", "b"], weights=[1.0, 0.0], hashAttribute="conversation_id")
    )
    found = views.assignments.of("inline", "conv_1")
    assert found is not None
    assert (found.flag_key, found.experiment_key, found.variation) == (None, "inline", "0")
    assert found.promised == Route("a")


@pytest.mark.parametrize(
    ("rules", "more"),
    [
        pytest.param([], {}, id="default"),
        pytest.param([{"force": ROUTES[1]}], {}, id="forced value"),
        pytest.param([split(condition={"plan": "free"})], {}, id="not targeted"),
        pytest.param([split(coverage=0.0)], {}, id="not covered"),
        pytest.param([split()], {"forced_variations": {EXPERIMENT: 1}}, id="forced variation"),
        pytest.param([split()], {"qa_mode": True}, id="QA"),
        pytest.param([split()], {"enabled": False}, id="off"),
        pytest.param([split(hashAttribute="absent")], {}, id="no unit"),
        pytest.param([split(meta=[META[0], META[1] | {"passthrough": True}])], {}, id="holdout"),
    ],
)
def test_a_value_that_no_experiment_chose_creates_no_assignment(
    views: Views, opened: list[GrowthBook], rules: list[dict[str, Any]], more: dict[str, Any]
) -> None:
    """An earlier assignment does not count either."""
    client_for(views, opened, split()).get_feature_value(FLAG, None)
    assert views.assignments.of(FLAG, "conv_1") is not None
    client_for(views, opened, *rules, **more).get_feature_value(FLAG, None)
    assert views.assignments.of(FLAG, "conv_1") is None
    assert [each.variation for each in views.assignments.all_of("conv_1")] == ["candidate"]


def test_other_features_are_ignored(views: Views, opened: list[GrowthBook]) -> None:
    assert client_for(views, opened, split()).is_on("dark_mode")
    assert views.assignments.all_of("conv_1") == []


def test_the_asynchronous_client_creates_assignments(views: Views) -> None:
    """It calls `on_experiment_viewed` only once; `on_feature_usage` reports later evaluations."""

    async def serve() -> None:
        client = GrowthBookClient(Options(on_experiment_viewed=views.viewed, on_feature_usage=views.used))
        await client.initialize()
        await client.set_features(features(split()))
        user = UserContext(attributes={"conversation_id": "conv_1", "plan": "pro"})
        for rules, assigned in ((split(),), True), ((), False), ((split(),), True):
            await client.set_features(features(*rules))
            await client.get_feature_value(FLAG, None, user)
            assert (views.assignments.of(FLAG, "conv_1") is not None) == assigned
        await client.close()

    asyncio.run(serve())


def test_a_run_publishes_a_growthbook_assignment(views: Views, opened: list[GrowthBook]) -> None:
    published = MemoryPublisher()
    evidence = Evidence(published)
    route = client_for(views, opened, split()).get_feature_value(FLAG, ROUTES[0])
    with evidence.run(views.assignments.of(FLAG, "conv_1")) as run:
        run.executed(
            model_route=route["modelRoute"],
            prompt_version=route["promptVersion"],
            retrieval_profile=route["retrievalProfile"],
        )
    assert [(each["variation"], each["modelRoute"]) for each in published.exposures] == [
        ("candidate", "support_model_b")
    ]


def rollout(value: object = ROUTES[1], **more: Any) -> dict[str, Any]:
    return {"force": value, "coverage": 0.2, "hashAttribute": "conversation_id", "condition": {"plan": "pro"}} | more


RAMP: Final = split(
    key="ramp_1",
    variations=ROUTES[::-1],
    weights=[0.5, 0.5],
    coverage=0.4,
    condition={"plan": "pro"},
    meta=[{"key": "0"}, {"key": "1", "passthrough": True}],
)


def serve_many(views: Views, client: GrowthBook, plan: str) -> Counter[str | None]:
    """Count the variations of 500 units, whose second evaluation no longer calls `on_experiment_viewed`."""
    variations: Counter[str | None] = Counter()
    for number in range(500):
        client.set_attributes({"conversation_id": f"conv_{number}", "plan": plan})
        _, served = (client.get_feature_value(FLAG, None) for _ in range(2))
        assignment = views.assignments.of(FLAG, f"conv_{number}")
        assert assignment is None or assignment.promised == Route.promised_by(served)
        variations[assignment and assignment.variation] += 1
    return variations


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        pytest.param([rollout()], {"candidate": 100, "control": 400}, id="rollout"),
        pytest.param([rollout(coverage=None, range=[0.1, 0.3])], {"candidate": 100, "control": 400}, id="range"),
        pytest.param([rollout(coverage=1)], {"candidate": 500}, id="full rollout"),
        pytest.param([rollout("gpt-5"), {"force": "gpt-4.1"}], {"gpt-5": 100, "gpt-4.1": 400}, id="texts"),
        pytest.param([rollout(value=True), {"force": False}], {"true": 100, "false": 400}, id="booleans"),
        pytest.param([rollout("x" * 256), {"force": "y" * 257}], {"x" * 256: 100, "control": 400}, id="long texts"),
        pytest.param([{"force": ROUTES[1]}, rollout()], {None: 500}, id="forced first"),
        pytest.param([rollout(hashAttribute="absent")], {None: 500}, id="no unit"),
        pytest.param([RAMP], {"candidate": 100, "control": 100, None: 300}, id="monitored ramp"),
    ],
)
def test_both_sides_of_a_rollout_are_assigned_among_the_units_that_it_targets(
    views: Views, opened: list[GrowthBook], rules: list[dict[str, Any]], expected: dict[str | None, int]
) -> None:
    client = client_for(views, opened, *rules)
    assert serve_many(views, client, "pro") == pytest.approx(expected, abs=30)
    assert serve_many(views, client, "free") == {None: 500}


def test_the_keys_of_a_monitored_ramp_can_be_mapped(opened: list[GrowthBook]) -> None:
    views = Views(Assignments({FLAG: "conversation"}), {"0": "new", "1": "old"})
    assert serve_many(views, client_for(views, opened, RAMP), "pro").keys() == {"new", "old", None}


@pytest.mark.asyncio
async def test_the_asynchronous_client_assigns_the_units_that_a_rollout_leaves_out(views: Views) -> None:
    client = GrowthBookClient(Options(on_feature_usage=views.used))
    await client.initialize()
    await client.set_features(features(rollout(coverage=0)))
    await client.get_feature_value(FLAG, None, UserContext(attributes={"conversation_id": "conv_1", "plan": "pro"}))
    await client.close()
    assert [each.variation for each in views.assignments.all_of("conv_1")] == ["control"]


def test_a_callback_that_cannot_see_the_rules_gives_a_warning(views: Views, caplog: pytest.LogCaptureFixture) -> None:
    views.used(FLAG, FeatureResult(ROUTES[1], "force"), UserContext())
    assert "use an experiment rule" in caplog.text
