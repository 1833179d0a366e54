"""A lake on which `evidence correct` runs without Kafka."""

import json
from functools import partial

from contracts.durations import HOUR
from contracts.errors import KafkaUnavailable
from contracts.flags import ContractBook
from export.stored_calls import read_calls
from operations.correcting.changes import parse_changes
from operations.correcting.selection import OutcomeSelection
from operations.correcting.session import CorrectionSession
from runtime.settings import Settings
from sinks.views import connect
from tests.support.dead_letters.lakes import lab_on_disk
from tests.support.kafka.memory_reader import MemoryReader
from tests.support.pipeline.lab import FLAG, NOON, arrived, contract, exposure

MIDNIGHT = NOON - 12 * HOUR
CENTS = "cost=0.01"
OTHER_FLAG = FLAG.replace("route\n", "other\n").replace("route_test", "other_test")


class Scene:
    """A lake with two flags, whose outcomes from 10:00 to 11:00 are corrected. It stands in for Kafka too."""

    def __init__(self, root, flag=FLAG):
        self.root = root
        self.lab = lab_on_disk(root)
        self.lab.contracts = (contract(flag), contract(OTHER_FLAG))
        self.headers = {}
        self.sendable = float("inf")
        """The number of records after which the brokers fail."""

    def publish(self, *outcomes, close=False):
        for event in map(json.loads, outcomes):
            if "flagKey" in event:
                self.lab.publish(
                    "exposures", exposure(event["unitId"], 9, event["variation"], flagKey=event["flagKey"])
                )
        self.lab.publish("outcomes", *outcomes)
        self.work(close=close)

    def work(self, *, close=False):
        writer = self.lab.writer()
        self.lab.read(writer, "exposures", at_end=True)
        writer.read("outcome", self._records()[writer.partition.next_offsets["outcomes"] :], at_end=True)
        self.lab.checkpoint(writer, close=close, everything=close)

    def session(self, scale=CENTS, assign=None, rename=None, *, undo=False, hours=(10, 11), **criteria):
        since, until = (MIDNIGHT + round(hour * HOUR) for hour in hours)
        return CorrectionSession(
            Settings(lake=self.root, max_future="10000d"),
            self,
            ContractBook(self.lab.contracts),
            OutcomeSelection(since, until, **criteria),
            parse_changes([scale] if scale else [], [assign] if assign else [], [rename] if rename else []),
            read_calls=partial(read_calls, str(self.root)),
            is_undo=undo,
        )

    def correct(self, *changes, work=True, **options):
        """Return the number of outcomes by decision."""
        self.summary = self.session(*changes, **options).run(self.send).as_json(dry_run=False)
        if work:
            self.work()
        return {group["decision"]: group["outcomes"] for group in self.summary["decisions"]}

    def ask(self, query):
        with connect(self.root, flag_views=False) as connection:
            return connection.sql(query).fetchall()

    def costs(self):
        query = """SELECT "values"['cost'] FROM events_once WHERE kind = 'outcome'
                   ORDER BY unit_id, flag_key, event_time, 1"""
        return [cost for (cost,) in self.ask(query)]

    def send(self, messages):
        for message in messages:
            if self.sendable <= 0:
                raise KafkaUnavailable("no answer")
            self.sendable -= 1
            self.headers[len(self.lab.logs["outcomes"])] = message.headers
            self.lab.publish("outcomes", message.value)

    def __getattr__(self, name):
        return getattr(MemoryReader({"outcomes": {0: self._records()}}), name)

    def _records(self):
        values = enumerate(self.lab.logs["outcomes"])
        return [arrived(offset, value, headers=self.headers.get(offset, ())) for offset, value in values]
