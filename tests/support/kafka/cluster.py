"""A replicated cluster of Apache Kafka: three brokers, of which any one may be lost, and a separate controller."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

from runtime.kafka.topics import await_brokers
from tests.support.kafka.brokers import ApacheKafka, reserved_port


@contextmanager
def replicated_cluster(directory, jars):
    """Give the three running brokers."""
    ports = [reserved_port() for _ in range(4)]

    def make_node(number):
        role, listener = ("broker", "PLAINTEXT") if number else ("controller", "CONTROLLER")
        home = directory / f"node{number}"
        configuration = {
            "node.id": number,
            "process.roles": role,
            "listeners": f"{listener}://127.0.0.1:{ports[number]}",
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": f"0@127.0.0.1:{ports[0]}",
            "log.dirs": home / "data",
            "log.cleaner.dedupe.buffer.size": 2**22,
            "default.replication.factor": 3,
            "min.insync.replicas": 2,
            "offsets.topic.num.partitions": 1,
            "leader.imbalance.check.interval.seconds": 5,
        }
        return ApacheKafka(home, jars, configuration, port=ports[number])

    with ExitStack() as cleanup, ThreadPoolExecutor() as pool:
        controller, *brokers = pool.map(make_node, range(len(ports)))
        for node in (controller, *brokers):
            cleanup.callback(node.kill)
        controller.launch()
        list(pool.map(ApacheKafka.start, brokers))
        yield brokers


def is_balanced(bootstrap):
    """Return whether all replicas are in sync, and each partition has its preferred leader."""
    topics = await_brokers({"bootstrap.servers": bootstrap}).list_topics(timeout=30).topics.values()
    partitions = [partition for topic in topics for partition in topic.partitions.values()]
    return all(len(partition.isrs) == 3 and partition.leader == partition.replicas[0] for partition in partitions)
