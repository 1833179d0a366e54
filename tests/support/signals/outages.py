"""Requests that are dated at their start and published at their end, with an outage of the candidate."""

import numpy as np
import pyarrow as pa

from tests.support.signals.traffic import START, contract_with, events

SECOND = 1_000_000
ONSET = 1_000
"""The second in which the outage begins."""

CONTRACT = contract_with("unanswered: {failed: true, cancelled: true, above: 0.05, window: 15m, minimumUnits: 50}")


def requests(share, *, hang=0, lasts=np.inf, rollback=np.inf, usual=0.02, per_second=10):
    """Return exposures; `share` of the candidate's fail after `hang` seconds. Other times count from the onset."""
    rng = np.random.default_rng(1)
    number = np.arange(3 * ONSET * per_second)
    second = number / per_second - ONSET
    is_candidate = (number % 2 == 0) & (second < rollback)
    is_hit = is_candidate & (second >= 0) & (second < lasts) & (rng.random(len(number)) < share)
    began = START + number * SECOND // per_second
    return events(
        kind="exposure",
        event="exposed",
        flag_key=CONTRACT.flag_key,
        event_time=began,
        record_time=began + is_hit * hang * SECOND,
        unit_id=number.astype(str),
        variation=np.where(is_candidate, "candidate", "control"),
        failed=is_hit | (rng.random(len(number)) < usual),
    )


def arrived(exposures, since, until):
    published = exposures["record_time"].cast(pa.int64()).to_numpy()
    return exposures.filter((published >= since) & (published < until))
