"""The forms of `exclusions` in a flag file."""

import pytest

from contracts.errors import ContractError
from contracts.flag_files.changes import epoch_key
from contracts.flag_files.exclusions import AttributeValue, exclusions_line
from contracts.flags import load_contract


def contract(line):
    flag = f"flag:\n  key: f\n  type: string\n  variations: {{control: a, candidate: b}}\n  assignment:\n    {line}\n"
    return load_contract(flag + "experiment: {key: e, attributes: [plan, tier, beta]}\n", "f.yaml")


def test_names_and_attribute_values_are_read_as_events_store_them():
    read = contract("exclusions: [staff, {plan: [team, null]}, {tier: 3}, {beta: true}, {plan: team}]").exclusions
    values = [("plan", "team"), ("plan", None), ("tier", "3"), ("beta", "true")]
    assert read == ("staff", *(AttributeValue(*pair) for pair in values))


@pytest.mark.parametrize(
    ("entry", "problem"),
    [
        ("{plan: team, region: eu}", "must name one attribute"),
        ("{}", "must name one attribute"),
        ("{plan: []}", "must have a value"),
        ("{plan: {not: team}}", "must have a value"),
        ("{region: eu}", "'region' is not in experiment.attributes"),
    ],
)
def test_an_unclear_entry_is_refused_with_its_line(entry, problem):
    with pytest.raises(ContractError, match=f"f.yaml:6.*{problem}"):
        contract(f"exclusions: [{entry}]")


@pytest.mark.parametrize("text", ["team", "True", "null", "1.10", "a: b}, {c", 'a "b" #c', "Zürich", "a\nb", "\u200b"])
def test_the_printed_line_reads_back_as_the_same_exclusions(text):
    exclusions = (text, AttributeValue("plan", text), AttributeValue("plan", None))
    assert contract(exclusions_line(exclusions)).exclusions == exclusions


def test_the_order_and_grouping_of_exclusions_is_no_change():
    grouped = epoch_key(contract("exclusions: [{plan: [a, b]}, staff]"))
    assert grouped == epoch_key(contract("exclusions: [staff, {plan: b}, {plan: a}]"))
    assert grouped != epoch_key(contract("exclusions: [staff, {plan: a}]"))
