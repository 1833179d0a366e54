"""The thresholds by which a readout decides, each with its reason. docs/readout.md lists them.

Error rates are in `readout.statistics`. What finds periods, stops and gaps in the traffic is in `unit_metrics.population`.
"""

from datetime import timedelta
from typing import Final

# Units

MANY: Final = 100
"""Units among which an absence is no chance: something that 5% have is absent from 100 in under 1% of tests."""

ROUTE_SAMPLE: Final = 20
"""Units that show which route runs. A wrong route affects nearly all units, so few are enough."""

VALUES_IN_TAIL: Final = 4
"""Values beyond a quantile that it takes to bound it. Then all values are below it in under 2% of samples."""

DOMINANT_SHARE: Final = 0.05
"""Of a variation's units, calls or total. A verdict must also hold without a customer or unit that has more."""

PLACEHOLDER_SHARE: Final = 0.5
"""A customer ID with a larger share of all units is a placeholder, such as `undefined`."""

# Missing values and records

VALUE_GAP: Final = 0.01
"""By which the candidate's share of units with a value may be below control's while a verdict is open."""

HIDDEN_MARGIN: Final = 0.5
"""The share of its margin that a metric's missing values may hide. Beyond it, more units hardly help."""

UNUSUAL: Final = 3.0
"""Standard deviations by which missing values are taken to differ from the others in the worst case."""

EXPECTED_SHARE: Final = 0.75
"""A value that this share of control's units has is owed by all. A rarer one is chosen, as feedback is."""

OWED_SHARE: Final = 0.9
"""If this share of the candidate's units has a value that is rare in control, control may have lost its own."""

EXPOSURE_GAP: Final = 0.05
"""By which the shares of units with an exposure may differ. Random losses hit units with few requests more often."""

COMPLETE_SHARE: Final = 0.98
"""Above this share of units with a value, those without one are no sign of a fault."""

REFUSAL_GAP: Final = 0.01
"""Refused records per unit by which variations may differ. The refused ones may be the bad outcomes."""

UNRELAYED_SHARE: Final = 0.01
"""Records that the relay may lose per unit with a reading. It is low, since they may all be of one variation."""

LOST_SHARE: Final = 0.1
"""Refused records per unit, or the share of the test's time in gaps, that all variations alike may lose."""

UNCOVERED_SHARE: Final = 0.5
"""Of the units, for which a source may have delivered nothing. The rest must stand for the test."""

SOURCE_DELAY: Final = timedelta(hours=26)
"""How far behind a source may be: one that delivers every night, with two hours to spare."""

# Routes and failures

FAILURE_GAP: Final = 0.01
"""By which the candidate's share of failed requests may exceed control's: the margin of that share."""

OUTAGE_SHARE: Final = 0.1
"""Further failed calls that show an outage without a comparison. Providers fail a few percent on a bad day."""

OWN_ROUTE_SHARE: Final = 0.5
"""Of a variation's calls that must run its route. Otherwise the test is mostly of something else."""

DEAD_ROUTE_SHARE: Final = 0.05
"""A route that runs in fewer of its variation's calls is broken, and waiting does not help."""

LEAST_CONTRAST: Final = 0.5
"""Below it, non-inferiority is not shown: the result would rest on extrapolation by over a factor of two."""

# The split

UNDECLARED_WEIGHT: Final = 0.1
"""Of the comparison that periods with an undeclared split may hold. The rest must still stand for the test."""

UNDECLARED_TIME: Final = timedelta(days=1)
"""How long an undeclared split may go on: the flag file and the flag service are never changed at once."""

# Time

CANARY_TIME: Final = timedelta(days=0.9)
"""Between a canary's first and last unit: one daily cycle, less the delay of a readout at the same hour."""

DAY_TOLERANCE: Final = 0.25
"""Days by which `minimumDays` may fall short, since the windows of the last hours have not ended."""

HOLIDAY: Final = timedelta(days=4)
"""The longest time without new units that is part of the week's rhythm: a weekend with two holidays."""

ABANDONED_DAYS: Final = 7
"""Without any call of a variation for a whole week, its comparison has ended."""

REPAIR_TIME: Final = timedelta(days=7)
"""How long a test that has ended waits for a source that has stopped."""

FORECAST_DAYS: Final = 365
"""A date beyond this says no more than that something takes too long."""
