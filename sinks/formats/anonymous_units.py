"""Says which events without a flag are of a request without a user, such as a job's. Such an event is in no test.

Its unit ID starts with `request:`. The rest need not be the event's own request ID: the clients fall back to the ID of
the trace or of the call, and feedback may name only the unit. The rule has a form for SQL, for one ID, and for Arrow.
"""

from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.events import ANONYMOUS_UNIT_PREFIX
from sinks.formats.arrays import Booleans

IS_ANONYMOUS_SQL: Final = f"starts_with(unit_id, '{ANONYMOUS_UNIT_PREFIX}')"


def is_anonymous(unit_id: str) -> bool:
    return unit_id.startswith(ANONYMOUS_UNIT_PREFIX)


def find_anonymous(unit_ids: pa.ChunkedArray | pa.Array) -> Booleans:
    return np.asarray(pc.starts_with(unit_ids.cast(pa.string()), ANONYMOUS_UNIT_PREFIX).fill_null(fill_value=False))
