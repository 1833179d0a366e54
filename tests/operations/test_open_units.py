"""The view `open_units` has what is known of a unit before its fact is written."""

from contextlib import closing

from operations.live_facts import connect
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.pipeline.lab import FLAG, Lab, contract, exposure


def test_it_has_all_attributes_of_the_first_exposure_also_those_that_facts_do_not_keep(tmp_path):
    storage = LocalStorage(tmp_path)
    open_lake(storage, lambda: "lake")
    lab = Lab(contracts=(contract(f"{FLAG}  attributes: [plan]\n"),))
    first = exposure("a", 11, attributes={"plan": "pro", "region": "eu"})
    lab.publish("exposures", exposure("a", 11.1, attributes={"region": "us"}), first, first, exposure("b", 11))
    writer = lab.writer(storage)
    lab.read_all(writer)
    lab.checkpoint(writer, close=False)

    with closing(connect(tmp_path)) as connection:
        query = "SELECT unit_id, attributes['region'] FROM {} ORDER BY ALL"
        assert connection.sql(query.format("open_units")).fetchall() == [("a", "eu"), ("b", None)]
        assert connection.sql(query.format("live_facts")).fetchall() == [("a", None), ("b", None)]
