"""The YAML of flag files: version 1.2, with names and times as text, and without ambiguous features."""

import json
from itertools import pairwise

import pytest

from contracts.errors import ContractError
from contracts.yaml.lines import read_yaml

NESTED = "a: &a [x]\n" + "".join(f"{b}: &{b} [{','.join([f'*{a}'] * 9)}]\n" for a, b in pairwise("abcdefghijk"))
"""Ten lines that stand for three thousand million values."""


@pytest.mark.parametrize(
    ("text", "content"),
    [
        ("a: 12", {"a": 12}),
        ("a: -1.5e3", {"a": -1500.0}),
        ("a: ~", {"a": None}),
        ("a: no", {"a": "no"}),
        ("a: 1:30", {"a": "1:30"}),
        ("a: 'true'", {"a": "true"}),
        ("a: 2026-06-01", {"a": "2026-06-01"}),
        ("a: 2026-06-01T00:00:00+02:00", {"a": "2026-06-01T00:00:00+02:00"}),
        ("a: &x {b: 1}\nc: *x", {"a": {"b": 1}, "c": {"b": 1}}),
        ("x-a: &a {b: 1, c: 1}\nd: {c: 2, <<: *a}", {"d": {"b": 1, "c": 2}}),
        ("x-a: &a {b: 1}\nx-b: &b {<<: *a, c: 2}\nd: {<<: [*b, {c: 3, e: 3}]}", {"d": {"b": 1, "c": 2, "e": 3}}),
        ("'<<': <<", {"<<": "<<"}),
        ("1.10: x\ntrue: y\n2026-06-01: z", {"1.10": "x", "true": "y", "2026-06-01": "z"}),
    ],
)
def test_values_follow_yaml_1_2_but_keys_and_times_stay_text(text: str, content: object) -> None:
    assert json.loads(json.dumps(read_yaml(text, "f").content)) == content


def test_every_field_has_its_line() -> None:
    yaml = read_yaml("# a comment\na:\n  b: [1,\n    2]\n  c:\n    - {d: 1}\n", "f")
    paths = [(), ("a",), ("a", "b"), ("a", "b", 1), ("a", "c", 0, "d"), ("a", "missing"), ("a", "b", 7, "x")]
    assert [yaml.line(path) for path in paths] == [1, 2, 3, 4, 6, 2, 3]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("a: 1\na: 2", '2: file: is not valid YAML: found duplicate key "a" with value "2" (original value: "1")'),
        (NESTED, "1: file: has more than 100,000 values with its aliases; use fewer aliases"),
        ("a: !!python/name:os.system", "1: file: is not valid YAML: !name is not supported; remove it"),
        ("? [a]\n: 1", "1: file: is not valid YAML: a key must be text"),
        ("a: 1\n--- \nb: 2", "2: file: is not valid YAML: but found another document"),
        ("\na: [", "2: file: is not valid YAML: expected the node content, but found '<stream end>'"),
        ("a\n\x00", "2: file: is not valid YAML: special characters are not allowed"),
        ('a: "\\U99999999"', "1: file: is not valid YAML: ValueError"),
        ("[" * 5000, "1: file: is nested too deeply; use at most 32 levels"),
    ],
)
def test_ambiguous_yaml_is_refused_in_one_line(text: str, error: str) -> None:
    with pytest.raises(ContractError) as refused:
        read_yaml(text, "f")
    assert str(refused.value) == f"f:{error}"


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.timeout(60)
@pytest.mark.parametrize("piece", ["[", "- ", "? ", "{a: 1,", "a: b\n", "&a ", "# x\n", "'", "|\n", "a", "\n"])
def test_any_file_is_read_quickly(piece: str) -> None:
    text = piece * (50_000 // len(piece))
    try:
        read_yaml(text, "f")
    except ContractError as error:
        assert len(str(error)) < 1_000  # noqa: PT017 - some of them are valid
