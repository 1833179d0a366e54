"""Bills the model calls that an agent's result counts but does not list, such as those of the agents it delegates to.

Agents that work together add to one counter, and a service may pass that counter on to its next request. So a result
is billed for what the counter has gained since another result was billed from it.
"""

from collections import Counter
from typing import Final

from evidence_client.fields import get
from evidence_client.notes import ObjectNotes
from evidence_client.responses import TOKEN_COUNTS, ModelReply, Usage

_billed_totals: Final[ObjectNotes[Counter[str]]] = ObjectNotes()
"""For each counter, its totals when it was last billed."""
_starting_totals: Final[ObjectNotes[Counter[str]]] = ObjectNotes()
"""For each result, what was billed before it. Nested runs read the same result, and must get the same bill."""


def unlisted_calls(result: object, counter: object, totals: dict[str, int], listed: list[ModelReply]) -> Counter[str]:
    """Return what `totals`, the present values of `counter`, have beyond the listed calls and earlier results.

    The amounts are negative if the service has passed a delegate's result too, which was billed for its parent's calls.
    """
    start = _starting_totals.get(result)
    if start is None:
        start = _billed_totals.get(counter) or Counter()
        _starting_totals.put(result, start)
    _billed_totals.put(counter, Counter(totals))

    rest = Counter(totals)
    rest.subtract(start)
    rest["requests"] -= len(listed)
    for reply in listed:
        rest.subtract({name: get(reply.usage, name) or 0 for name in TOKEN_COUNTS})
    return rest


def as_reply(rest: Counter[str]) -> ModelReply | None:
    """Return one reply, without a model, for the unlisted calls; None if there are none."""
    if not rest["input_tokens"] and not rest["output_tokens"]:
        return None
    usage = Usage(None, *(rest[name] for name in TOKEN_COUNTS))
    return ModelReply(usage, model_calls=rest["requests"], is_complete=True)
