"""Apache Kafka with one address per client, each of which can be cut off alone."""

import selectors
import socket
import threading
from contextlib import ExitStack, contextmanager, suppress

from tests.support.kafka.brokers import ApacheKafka, reserved_port


class Gate:
    """A TCP proxy on loopback. While `is_closed`, it ends all connections."""

    def __init__(self, upstream_port):
        self.is_closed = False
        self._upstream = ("127.0.0.1", upstream_port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self):
        self.is_closed = True
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._forward, args=(client,), daemon=True).start()

    def _forward(self, client):
        with (
            client,
            suppress(OSError),
            socket.create_connection(self._upstream) as broker,
            selectors.DefaultSelector() as selector,
        ):
            for source, target in ((client, broker), (broker, client)):
                source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                selector.register(source, selectors.EVENT_READ, target)
            while not self.is_closed:
                for key, _ in selector.select(0.5):
                    data = key.fileobj.recv(1 << 16)
                    if not data:
                        return
                    key.data.sendall(data)


@contextmanager
def gated_broker(directory, jars, clients):
    """Give a running broker, and a gate for each client. The broker advertises to each client only its own gate."""
    ports = {name: reserved_port() for name in ("plaintext", "controller", *clients)}
    with ExitStack() as cleanup:
        gates = {name: Gate(ports[name]) for name in clients}
        for gate in gates.values():
            cleanup.callback(gate.close)

        bound = {name: f"127.0.0.1:{port}" for name, port in ports.items()}
        advertised = bound | {name: gate.address for name, gate in gates.items()}
        configuration = {
            "node.id": 1,
            "process.roles": "broker,controller",
            "listeners": ",".join(f"{name.upper()}://{address}" for name, address in bound.items()),
            "advertised.listeners": ",".join(f"{name.upper()}://{address}" for name, address in advertised.items()),
            "listener.security.protocol.map": ",".join(f"{name.upper()}:PLAINTEXT" for name in ports),
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": f"1@{bound['controller']}",
            "log.dirs": directory / "data",
            "log.cleaner.dedupe.buffer.size": 2**22,
            "offsets.topic.replication.factor": 1,
            "offsets.topic.num.partitions": 1,
            "auto.create.topics.enable": "false",
            "group.initial.rebalance.delay.ms": 0,
        }
        broker = ApacheKafka(directory, jars, configuration, port=ports["plaintext"])
        cleanup.callback(broker.kill)
        broker.start()
        yield broker, gates
