"""A new kind of rollback rule cannot be added in part."""

import ast
from typing import get_args

from contracts.flag_files.fields import RollbackRule
from hatch_build import PACKAGES
from signals.rules.kinds import AnyDetector
from signals.signal import RuleKind
from tests.support import ROOT

RULES = [get_args(tagged)[0] for tagged in get_args(get_args(RollbackRule)[0])]
DETECTORS = get_args(AnyDetector)


def test_each_kind_of_rule_has_a_detector_and_a_kind_of_signal_of_its_own():
    assert sorted(detector.kind for detector in DETECTORS) == sorted(get_args(RuleKind))
    assert len(DETECTORS) == len(RULES)


def test_no_match_on_the_kinds_has_a_default():
    """Mypy reports a `match` that lacks a kind, but only if it has no `case _`."""
    kinds = {kind.__name__ for kind in (*RULES, *DETECTORS)}
    sources = [file.read_text() for package in PACKAGES for file in (ROOT / package).rglob("*.py")]
    trees = [ast.parse(source) for source in sources if any(f"{kind}(" in source for kind in kinds)]
    matches = [node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Match)]
    on_kinds = [match for match in matches if kinds & matched_classes(match)]
    assert len(on_kinds) > 10
    assert [ast.unparse(match) for match in on_kinds if isinstance(match.cases[-1].pattern, ast.MatchAs)] == []


def matched_classes(match):
    return {ast.unparse(node.cls) for node in ast.walk(match) if isinstance(node, ast.MatchClass)}
