"""A flag's page and the terminal say what ran and what was checked, with the results first."""

import json
import re
from datetime import UTC, datetime
from html import unescape

import pytest
from rich.console import Console

from contracts.text.formatting import single_value
from operations.live_facts import create_live_facts
from readout.decide.explain import explanation
from readout.decide.readout import readout
from readout.format import change, round_change
from readout.observe.lake import observe
from readout.observe.saved import read_saved, text_to_save
from readout.observe.unit.path import UnitLookup
from readout.show import lineup, metric_words
from readout.show.terminal import render_readout
from readout.show.web.links import with_links
from readout.show.web.overview import summarize
from readout.show.web.page import page
from readout.show.web.unit import unit_page
from tests.support.importing_user import User, tickets
from tests.support.readout.releases import COST, SOLVED, Play, metric, row

slow = pytest.mark.slow


def on_terminal(result):
    console = Console(width=200, quiet=True)
    return "".join(part.text for part in console.render(render_readout(result, 200)))


def check_notes(result):
    """Return the last cell of each row in the page's table of checks."""
    return dict(
        re.findall(
            r'<th scope="row">([^<]+).*?<td class="note">([^<]+)', page(result).partition('id="passed"')[2], re.DOTALL
        )
    )


def is_candidate(number):
    return number % (10 if number < 2_000 else 2) == 1


@pytest.fixture(scope="module")
def user(tmp_path_factory):
    """Give a user with two imports: a ramp from 10% to 50% while costs rise, and a small test without a difference."""
    user = User(tmp_path_factory.mktemp("imports"))
    ramp = tickets(
        4_000,
        variation=lambda n, _: "candidate" if is_candidate(n) else "control",
        solved=lambda n, x: int(x < 0.3 + 0.3 * (n >= 2_000) + 0.12 * is_candidate(n)),
        cost_usd=lambda n, x: round((0.01 + 0.002 * x) * (1 + (n >= 2_000)) * (1 + 0.3 * is_candidate(n)), 6),
        revenue=lambda n, x: 990.87 if n == 0 else round(900 + 100 * x, 2),
    )
    user.imports("ramp.csv", *ramp, flag="ramp")
    user.imports("flat.csv", *tickets(ticket=lambda n, _: f"f{n}"), flag="flat")
    return user


@slow
def test_a_ramp_is_stated_and_explains_the_price_too(user):
    result = user.readout("ramp")
    assert lineup.in_one_line(result) == "control 50%, candidate 50% of new units from 14 June"
    text = metric_words.describe_weighting(result)
    assert "candidate got 10% of new units from 8 June and 50% from 14 June" in text
    assert re.search(r"solved is \S+ against \S+ .* and cost usd is \$0.026\d against \$0.01\d+ \(\+7\d%\)", text)
    assert change(row(result, "cost_usd")) == "+30%"
    assert text in unescape(page(result))


@slow
def test_a_steady_split_is_no_ramp(user):
    result = user.readout("flat")
    assert (lineup.in_one_line(result), metric_words.describe_weighting(result)) == (
        "control 50%, candidate 50% of units",
        "",
    )


@slow
def test_what_an_import_cannot_check_has_no_check_mark(user):
    unchecked = {title for title, note in check_notes(user.readout("flat")).items() if "✓" not in note}
    assert unchecked == {
        "Units in the test",
        "Used a fallback",
        "Had a request that failed",
        "Had a request that was cancelled",
        "Ran another route than the flag file names",
    }


@slow
def test_the_overview_gives_the_result_of_an_undecided_import(user):
    assert summarize(user.readout("flat")).reason.startswith("No difference is shown on solved")


@slow
def test_a_price_names_its_file_and_the_command_that_follows(user):
    summary = explanation.summary(user.readout("ramp"))
    assert (
        f"for cost_usd in {user.folder}/flags/ramp.yaml, and run evidence import --local {user.folder}/ramp.csv"
        in summary
    )


@slow
def test_a_units_values_are_exact_and_listed_once(user):
    html = unit_page(UnitLookup.read(user.settings.lake, "t0", create_live_facts).judge())
    assert "<td>990.87</td>" in html
    assert ("cost_usd 0.0" in html, "estimatedCost" in html) == (True, False)


@pytest.mark.parametrize(
    ("value", "text"), [(990.87, "990.87"), (12_345.678, "12,345.68"), (1 / 3, "0.333333"), (-2, "−2"), (1e30, "1e+30")]
)
def test_a_single_value_keeps_its_cents(value, text):
    assert single_value(value) == text


@slow
def test_equal_costs_have_no_change(tmp_path):
    user = User(tmp_path)
    costs = (0.0031, 0.0177, 0.009)  # each variation has them in another order
    user.imports("test.csv", *tickets(24, cost_usd=lambda n, _: costs[(n // 2 + n % 2) % 3]))
    assert change(row(user.readout("test"), "cost_usd")) == "$0"


@pytest.mark.parametrize(("difference", "rounded"), [(-1.7e-18, 0), (1e-9, 1e-9), (None, None)])
def test_the_rounding_error_of_equal_means_is_no_change(difference, rounded):
    assert round_change(difference, scale=0.013) == rounded


@slow
def test_results_come_first_and_only_metrics_without_one_have_provisional_values(tmp_path):
    metrics = {
        "solved": SOLVED,
        "cost": COST,
        "total_cost": metric("cost", "mean", "sum", "decrease"),
        "solved_in_a_week": SOLVED | {"window": "7d"},
    }
    play = Play(tmp_path, metrics=metrics, rollbackWhen={"spending": {"metric": "total_cost", "worseBy": "50%"}})
    play.traffic(0, 2, 600)
    result = play.read()
    html, text = page(result), on_terminal(result)

    results, _, rest = html.partition('id="provisional"')
    assert re.findall(r'<th scope="row">([^<]+)', rest.partition("</section>")[0]) == ["Solved in a week"]
    assert ("Solved<small>primary" in results, "Total cost" in results) == (True, False)
    assert "Total cost<small>" in rest.partition('<details class="fold" id="helpers">')[2]
    assert text.index("primary") < text.index("Provisional values") < text.index("Right now")
    assert re.search(r"Only for rollback rules: total cost \(\S+\)", text)
    assert {note[0] for note in check_notes(result).values()} == {"✓"}

    play.edit(metrics={name: metrics[name] for name in ("solved", "cost", "total_cost")}, rollbackWhen=None)
    result = play.read()
    assert result.helper_metrics == []
    assert ('id="provisional"' in page(result), "Provisional" in on_terminal(result)) == (False, False)


@slow
def test_harm_in_a_rules_metric_is_not_folded_away_silently(tmp_path):
    metrics = {
        "solved": SOLVED,
        "cost": COST,
        "total_cost": metric("cost", "mean", "sum", "decrease"),
        "highest_costs": metric("cost", "quantile", "each", "decrease", quantile=0.9),
    }
    rules = {name: {"metric": name, "worseBy": "90%"} for name in ("total_cost", "highest_costs")}
    play = Play(tmp_path, metrics=metrics, rollbackWhen=rules)
    play.traffic(0, 2, 600, cost=1.5)
    result = play.read()
    assert result.helper_metrics == ["total_cost"]
    assert re.fullmatch(r"total cost \(\+\d+%, worse\)", metric_words.describe_helpers(result))


@slow
@pytest.mark.parametrize("flag", ["ramp", "flat"])
def test_a_saved_readout_of_format_3_keeps_its_plain_average(user, tmp_path, flag):
    observed = observe(user.settings.lake, flag, datetime.now(UTC))
    saved = json.loads(text_to_save(observed)) | {"format": 3}
    stats = saved["observed"]["trials"]["candidate"]
    stats["unweighted"] = next(iter(stats.pop("without_weights").values()), None)
    (tmp_path / "saved.json").write_text(json.dumps(saved))
    rows = readout(read_saved(tmp_path / "saved.json", flag)).unweighted
    assert (rows, len(rows)) == (readout(observed).unweighted[:1], int(flag == "ramp"))


@pytest.mark.parametrize(
    "command",
    [
        "evidence release stop answer",
        "evidence release advance --to expand --why REASON 'my flag'",
        "evidence release stop -- -odd.key",
        "evidence release next --candidate MODEL answer",
        "evidence gate --record answer FILE",
        "evidence signals ack 0a1b2c3d --why TEXT",
        "evidence respond --apply",
        "evidence relay --retry --since DURATION",
        "evidence dlq ls --since 1h",
        "evidence dlq waive --like exposures:0:12 --all-flags --why guests",
        "evidence import --local '/data/a b.csv' /data/c.csv --flag=test",
        "evidence worker",
        "margin: 34%",
    ],
)
@pytest.mark.parametrize("ending", [".", ", and wait.", " and wait", ")."])
def test_a_command_in_advice_is_one_piece_of_code(command, ending):
    assert unescape(str(with_links(f"Run {command}{ending}"))) == f"Run <code>{command}</code>{ending}"


def test_the_word_evidence_is_no_command():
    text = "The evidence is kept; there is too little evidence for <b>."
    assert with_links(text) == text.replace("<b>", "&lt;b&gt;")
