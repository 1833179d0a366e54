"""The service as a Celery worker, whose queue is a directory.

Usage: `python -m benchmarks.speed.client_hosts.tasks DIRECTORY`.
"""

import socket
import sys
import time

from celery import Celery

from benchmarks.speed.client_hosts.service import answer, new_evidence


def celery_app(directory: str) -> Celery:
    folders = dict.fromkeys(("data_folder_in", "data_folder_out"), directory)
    app = Celery(broker="filesystem://", set_as_current=False)
    app.conf.update(
        broker_transport_options=folders | {"control_folder": f"{directory}/control", "polling_interval": 0.005},
        worker_enable_remote_control=False,
        worker_prefetch_multiplier=0,
    )
    return app


def work(directory: str, *options: str) -> None:
    evidence = new_evidence()
    app = celery_app(directory)

    @app.task(name="answer")
    def answer_and_send_duration(action: str, reply_port: int) -> None:
        began = time.perf_counter()
        answer(evidence, action)
        duration = time.perf_counter() - began
        with socket.socket(type=socket.SOCK_DGRAM) as reply:
            reply.sendto(str(duration).encode(), ("127.0.0.1", reply_port))

    app.worker_main(["worker", "--pool=prefork", "--concurrency=2", *options])


if __name__ == "__main__":
    work(*sys.argv[1:])
