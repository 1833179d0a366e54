"""What the four proofs have in common."""

from collections.abc import Sequence
from dataclasses import dataclass

from contracts.flags import Metric
from contracts.metrics.margins import Margin
from contracts.text.formatting import amount
from readout.decide.objections import ReleaseObjection
from readout.observed import MetricSample
from readout.result import ProofName, ProofStatus


@dataclass(frozen=True, slots=True)
class Proof:
    """One proof for one candidate."""

    name: ProofName
    summary: str
    """The summary that is shown if there is no objection."""
    objections: Sequence[ReleaseObjection]
    is_complete: bool = True
    """False if the proof had nothing to compare, or has a caveat in its summary.

    The proof is then not shown, but only objections hold a release back.
    """
    remark: str = ""
    """A sentence that is shown with objections too."""

    @property
    def status(self) -> ProofStatus:
        if any(objection.stops_rollout for objection in self.objections):
            return "broken"
        return "shown" if self.is_complete and not self.objections else "not_shown"

    @property
    def text(self) -> str:
        """The two most serious objections, or the summary if there is no objection; then the remark."""
        worst_first = sorted(self.objections, key=lambda objection: not objection.stops_rollout)
        distinct_sentences = [*dict.fromkeys(map(str, worst_first))]
        sentences = distinct_sentences[:2] or [self.summary]
        return " ".join([*sentences, self.remark]).strip()


def against_control(sample: MetricSample | None, control: str) -> str:
    """Return the end of a sentence that gives control's rate; empty if it has none."""
    if sample is None or sample.summary is None:
        return ""
    return f"; {control} has {amount(sample.summary.value, 'proportion')}"


def share_metric(name: str, margin: Margin | None = None) -> Metric:
    """Define a guardrail metric for a built-in rate that should be low, such as the failure rate."""
    return Metric(name, "", None, "proportion", "mean", 0, "decrease", role="guardrail", margin=margin)
