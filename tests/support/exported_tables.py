"""A release whose tables are exported, and readers of these tables."""

import itertools
import json
import pickle
from contextlib import suppress

import duckdb
import numpy as np
import pyarrow as pa
from deltalake import DeltaTable

from contracts.times import to_microseconds
from export.destination.delta_table import GUARDS
from export.export import TableExport
from export.specs import TABLES
from operations.forget.request import ErasureRequest
from runtime.clock import Clock
from runtime.settings import Settings
from sinks.committing.commit import recover_partition
from sinks.maintenance.retention import RetentionEnforcer
from sinks.retention_record import RetentionPolicy
from sinks.views import connect
from tests.support.lake.searching import plain
from tests.support.readout.releases import at
from unit_metrics.kernel.call_events import CallEvents
from unit_metrics.kernel.call_outcomes import CallOutcomes, durations
from unit_metrics.kernel.calls import CallMark
from unit_metrics.kernel.requests import Ending, Requests

_ids = itertools.count(0xA000)


def new_id():
    return f"{next(_ids):x}"


class PlayClock(Clock):
    """The time of a play's newest event. Both clocks can be moved further."""

    def __init__(self, play):
        self.play, self.ahead = play, 0

    def now(self):
        return to_microseconds(at(self.play.now)) + self.ahead

    def mono(self):
        return self.ahead


class Exported:
    """An export of a play's lake to a folder."""

    def __init__(self, play, folder, table_format="parquet", clock=None):
        self.play, self.folder, self.format = play, folder, table_format
        self.clock = clock or PlayClock(play)
        self.settings = Settings(lake=str(play.root))
        self.export = TableExport(self.settings, str(folder), table_format, self.clock)

    def anew(self, folder=None):
        """Return another process, which exports to the same folder or to another."""
        return Exported(self.play, folder or self.folder, self.format, self.clock)

    def run(self):
        """Export, and return the files that were written, without what Delta adds to their names."""
        before = self.versions()
        self.result = self.export.run()
        return self._written_since(before)

    def versions(self):
        return {
            file.relative_to(self.folder).as_posix(): (file.stat().st_ino, file.stat().st_mtime_ns)
            for file in files_of_rows(self.folder)
        }

    def round(self):
        """Run one round of the daily tables, as `--every` does, and return the files that it has written."""
        self.export.open()
        before = self.versions()
        while not self.export.update_events():
            pass
        return self._written_since(before)

    def sweep(self):
        """Run a sweep if one is due, as a child process would, and return whether one was."""
        return self.export.daily.sweep_with(lambda task: pickle.loads(pickle.dumps(task))())  # noqa: S301

    def _written_since(self, before):
        return sorted(
            name.partition(".")[0] for name, version in self.versions().items() if before.get(name) != version
        )

    def ask(self, sql, *tables):
        """Query all tables, or only the named tables."""
        with connect_to_tables(self.folder, self.format, tables) as connection:
            return connection.sql(sql).fetchall()

    def files_with(self, text):
        names = []
        for file in self.folder.rglob("*"):
            with suppress(FileNotFoundError, IsADirectoryError):  # a running export replaces files
                if file.name not in GUARDS and text.encode() in plain(file.name, file.read_bytes()):
                    names.append(file.name)
        return names


def files_of_rows(folder):
    return [file for file in folder.rglob("*.parquet") if file.parent.name != "_delta_log" and file.name not in GUARDS]


def connect_to_tables(folder, table_format="parquet", names=()):
    connection = duckdb.connect(config={"threads": 1})
    connection.execute("SET TimeZone = 'UTC'")
    for name in names or [spec.name for spec in TABLES]:
        if table_format == "delta":
            connection.register(name, pa.table(DeltaTable(f"{folder}/{name}").scan()))
        else:
            connection.sql(f"FROM '{folder}/{name}/**/*.parquet'").create_view(name)
    return connection


def old_marker(table_format="parquet"):
    """Return the `_evidence.json` of version 0.13.0, which lists no tables."""
    return json.dumps({"lake_id": "lake", "format": table_format}).encode()


def forget(play, *units, **options):
    return ErasureRequest(str(play.root), units, clock=lambda: play.lab.now, new_id=new_id, **options).run(lambda: "")


def expire(play, **periods):
    """Apply retention periods in µs, as of the play's newest event."""
    policy = RetentionPolicy(**periods)
    enforcer = RetentionEnforcer(play.storage, policy, clock=lambda: to_microseconds(at(play.now)), new_id=new_id)
    enforcer.expire(recover_partition(play.storage, 0))


REQUEST_ROWS = """
    SELECT unit_id, epoch_us(requested_at), ending, attempts, round(latency_ms, 3), round(cost, 6)
    FROM requests ORDER BY ALL NULLS LAST
"""


def requests_of_kernel(play):
    """Return `REQUEST_ROWS` as the kernel finds them in the whole lake at once."""
    with connect(play.root) as lake:
        events = lake.sql("SELECT *, \"offset\"::INTEGER AS checksum FROM events_once WHERE flag_key = 'route'")
        events = events.to_arrow_table()
    calls = CallEvents.of(play.contract(), events)
    calls.version[:] = 0  # the view has applied the corrections
    found = calls.requests()
    requests = pa.table(  # noqa: F841 - the query names it
        {
            "unit_id": events["unit_id"].take(found.last_attempt),
            "requested_at": pa.array(found.first_start, pa.timestamp("us")),
            "ending": pa.array([Ending(ending).name.lower() for ending in found.ending], pa.string()),
            "attempts": found.attempts,
            "latency_ms": pa.array(found.latency, from_pandas=True),
            "cost": pa.array(found.cost, mask=np.isnan(found.cost) | _lacks_a_cost(calls, events["listed_calls"])),
        }
    )
    return duckdb.sql(REQUEST_ROWS).fetchall()


def _lacks_a_cost(calls, lists):
    """Return which requests have fewer costs than attempts that need one, if each call outcome has a cost.

    The cost of listed calls never stands for another attempt.
    """
    _, attempts = calls.attempts()
    rows = calls._find_outcomes(0)  # noqa: SLF001
    outcomes = CallOutcomes.select(calls, rows)
    attempt = outcomes.find_attempts(attempts)
    has_list = np.asarray(lists.is_valid())[rows][attempt >= 0]
    outcomes, attempt = outcomes.at(attempt >= 0), attempt[attempt >= 0]
    requests, usage = Requests.of_paired(attempts, outcomes, attempt)
    request = usage.by_attempt.request

    balance = np.bincount(request[attempt[~has_list]], minlength=len(requests.start))
    began = attempts.time[attempt]
    ends = (began + durations(outcomes.latency)) * (began == requests.first_start[request[attempt]])
    for row in np.flatnonzero(~CallMark.FAILED.is_in(attempts.marks)):
        is_spanned = row not in attempt and (ends[request[attempt] == request[row]] > attempts.time[row]).any()
        balance[request[row]] -= not is_spanned and row not in attempt[has_list]
    return balance < 0
