"""The thresholds by which a readout decides, each with its reason.

Error rates are in `readout.statistics`. The thresholds for periods, stops and gaps in the traffic are in
`unit_metrics.cohorts`.
"""

from datetime import timedelta
from typing import Final

# Units

MIN_UNITS_FOR_ABSENCE: Final = 100
"""The units needed to conclude that something is absent.

A value that 5% of units have is absent from 100 units in under 1% of tests.
"""

MIN_UNITS_FOR_ROUTE: Final = 20
"""The units needed to show which route runs. A wrong route affects nearly all units, so few are enough."""

MIN_VALUES_IN_TAIL: Final = 4
"""The expected values beyond a quantile that are needed to bound it: 4 of 80 for a p95.

Under 2% of such samples have no value beyond the quantile.
"""

DOMINANT_SHARE: Final = 0.05
"""A verdict must also hold without any unit or customer above this share of a variation's units, calls or total."""

PLACEHOLDER_SHARE: Final = 0.5
"""A customer ID with a larger share of all units is a placeholder, such as `undefined`."""

# Missing values and records

MAX_MISSING_SHARE: Final = 0.01
"""The limit for losses that may all be one variation's bad outcomes: values or records per unit."""

MAX_HIDDEN_MARGIN_SHARE: Final = 0.5
"""The share of a metric's margin that missing values may hide. Beyond this share, more units hardly help."""

WORST_CASE_DEVIATIONS: Final = 3.0
"""In the worst case, missing values are assumed to be this many standard deviations from the observed mean."""

EXPECTED_SHARE: Final = 0.75
"""If this share of control's units has a value, every unit is expected to have one.

A rarer value is optional, like a rating.
"""

MAX_EXPOSURE_GAP: Final = 0.05
"""How far the variations may differ in their share of units that have an exposure.

Some difference is normal: if exposures are lost at random, units with fewer requests more often lose all of them.
"""

COMPLETE_SHARE: Final = 0.98
"""If at least this share of units has a value, the remaining units are no sign of a fault."""

MAX_LOST_SHARE: Final = 0.1
"""The limit for losses that hit all variations alike.

It applies to refused records per unit, to the share of time in gaps, and to the weight of the periods whose split
matches no declared allocation. A win must also hold without those periods, so the rest must be representative.
"""

MAX_UNCOVERED_SHARE: Final = 0.5
"""The maximum share of units that are left out of a metric because its source was not delivering.

Beyond this share, the remaining units may not be representative of the whole test.
"""

MAX_SOURCE_DELAY: Final = timedelta(hours=26)
"""How far behind a source may be. This allows for a nightly delivery, with two hours to spare."""

# Routes and failures

FAILURE_RATE_MARGIN: Final = 0.01
"""How far the candidate's share of failed requests, or of unusable answers, may exceed control's share."""

OUTAGE_SHARE: Final = 0.1
"""How far the candidate's failure rate must exceed the usual rate to count as an outage.

This applies even if control has no traffic at that time. The limit is high, because providers fail a few percent of
calls on a bad day.
"""

MIN_OWN_ROUTE_SHARE: Final = 0.5
"""The share of a variation's calls that must run its route. Otherwise the test mostly measures another route."""

DEAD_ROUTE_SHARE: Final = 0.05
"""A route that runs in less than this share of its variation's calls is broken, and waiting does not help."""

MIN_CONTRAST: Final = 0.5
"""The minimum contrast for showing non-inferiority.

The observed loss is divided by the contrast, so a lower contrast would extrapolate it more than twofold.
"""

# The split

MAX_UNDECLARED_TIME: Final = timedelta(days=1)
"""How long an undeclared split may go on: the flag file and the flag service are never changed at the same moment."""

MAX_CANARY_EXCESS: Final = 2.0
"""How many times its declared odds a canary's candidate may have: 9.5% of the units instead of 5%, or 67% for 50%.

A canary limits how many users can be harmed, so only a gross excess matters.
"""

MAX_MOVED_SHARE: Final = 0.05
"""The share of a variation's units that a ramp may move before the readout says so. It dilutes effects by as much."""

# Provisional values

FAR_WORSE_FACTOR: Final = 1.5
"""By what factor a provisional value must be worse than control's. Open windows can explain a smaller difference."""

# Time

MIN_CANARY_TIME: Final = timedelta(days=0.9)
"""The minimum time from a canary's first unit to its last.

It is just under a day, so that a readout 24 hours after the start passes although the lake lags a little.
"""

DAY_TOLERANCE: Final = 0.25
"""By how many days a test may fall short of `minimumDays`, because its newest units have no values yet."""

MAX_HOLIDAY: Final = timedelta(days=4)
"""The longest normal time without new units: a weekend with two public holidays."""

ABANDONED_DAYS: Final = 7
"""After this many days without a call of a variation, its comparison counts as ended.

A test that has ended waits as long for a source that has stopped.
"""

LATER_VISIT_DAYS: Final = (1, 7, 14)
"""Visits are compared after this many days since a unit's entry. A long novelty effect hides harm in the first span."""

MIN_UNITS_PER_DAY: Final = 400
"""With fewer units per variation and day, charts show weeks. A day's success rate is then uncertain by 7 points."""

MAX_FORECAST_DAYS: Final = 365
"""Forecasts beyond this many days give no date, because they only show that the test takes too long."""
