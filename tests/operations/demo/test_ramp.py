"""The demo's flag file describes the stages that its traffic plays."""

from typing import Final

from contracts.flags import load_contract
from operations.demo.demo import EXAMPLE
from operations.demo.ramp import STAGES, with_ramp

NOW: Final = 1_781_000_000_000_000


def test_the_demo_flag_file_changes_state_at_the_planned_times() -> None:
    contract = load_contract(with_ramp(EXAMPLE.read_text(), NOW, 0.2), "flag.yaml")
    assert [contract.state_at(stage.start(NOW)) for stage in STAGES] == ["internal", "canary", "ab", "ab"]
    assert [contract.state_at(stage.start(NOW) - 1) for stage in STAGES[1:]] == ["internal", "canary", "ab"]


def test_the_ramp_edits_only_the_allocation() -> None:
    before, after = (with_ramp(EXAMPLE.read_text(), NOW, share).splitlines() for share in (0.2, 0.5))
    assert [(old, new) for old, new in zip(before, after, strict=True) if old != new] == [
        ("  allocation: {control: 0.8, candidate: 0.2}", "  allocation: {control: 0.5, candidate: 0.5}")
    ]
