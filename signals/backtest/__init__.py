"""Shows what a flag file's rollback rules would have done in the past, using the same code as workers.

`events` reads the lake once into a `store` on disk. A `replay` gives each rule its events in chunks of time, so memory
does not grow with the length of a test. `search` tries other thresholds on the way, and `report` builds the `result`.
"""

from signals.backtest.events import BacktestEvents, latest_contract, read_history
from signals.backtest.report import backtest, backtest_rule, with_timeline
from signals.backtest.usual_past import with_usual_past

__all__ = [
    "BacktestEvents",
    "backtest",
    "backtest_rule",
    "latest_contract",
    "read_history",
    "with_timeline",
    "with_usual_past",
]
