"""From a model call to a verified rollback, all on this machine: `python examples/rollback_loop [FAULT]`.

Starts a broker, a worker, `evidence respond`, a model server and a chat channel. The service, in service.py, gets its
model from flagd's file through OpenFeature, and calls it with the OpenAI SDK. Then the candidate's model starts to
misbehave, and the loop runs until the chat gets its notification.
"""

import argparse
import asyncio
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from model_server import FAULTS, model_server
from openai import AsyncOpenAI
from openfeature import api
from service import connect_flags, handle_request

from evidence_client import Evidence, KafkaPublisher

try:
    from evidence_pipeline.operations.demo.broker import embedded_broker
except ModuleNotFoundError:  # the environment of `make venv` has the packages without this prefix
    from operations.demo.broker import embedded_broker

HERE = Path(__file__).parent
EVIDENCE = Path(sys.executable).with_name("evidence")
CALLS_PER_SECOND = 6
ANSWER_S = 0.1  # workers would take a latency under 50 ms for one in seconds, and warn
HEALTHY_S = 3
LONGEST_S = 300

notifications = []


class Chat(BaseHTTPRequestHandler):
    """Stands in for Slack or a pager."""

    def do_POST(self) -> None:
        notifications.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def start_pipeline(stack: ExitStack, broker: str, flagd_file: Path, *, hurry: bool) -> None:
    """Start the chat, a worker and the responder; the stack stops them."""
    chat = stack.enter_context(HTTPServer(("127.0.0.1", 0), Chat))
    threading.Thread(target=chat.serve_forever).start()
    stack.callback(chat.shutdown)

    environment = {name: value for name, value in os.environ.items() if not name.startswith("EVIDENCE_")}
    environment |= {
        "EVIDENCE_BOOTSTRAP_SERVERS": broker,
        "EVIDENCE_FLAGS": str(HERE),
        "EVIDENCE_LAKE": str(flagd_file.with_name("lake")),
        "EVIDENCE_WEB_PORT": "0",
        "EVIDENCE_LOG_LEVEL": "ERROR",
    }
    respond = ["respond", "--apply", "--service", "flagd", "--url", flagd_file]
    respond += ["--notify", f"json://127.0.0.1:{chat.server_port}"]
    if hurry:
        environment["EVIDENCE_CHECKPOINT_INTERVAL"] = "3s"
        respond += ["--verify-for", "6s"]

    subprocess.check_output([EVIDENCE, "topics", "create", "--partitions", "1"], env=environment)  # noqa: S603
    for arguments in (["worker"], respond):
        process = stack.enter_context(subprocess.Popen([EVIDENCE, *arguments], env=environment))  # noqa: S603
        stack.callback(process.terminate)


async def serve(evidence: Evidence, model_url: str, seconds: float) -> None:
    """Answer new conversations for some time, or until the chat gets a notification."""
    end = time.monotonic() + seconds
    async with AsyncOpenAI(base_url=model_url, api_key="none", max_retries=0) as openai, asyncio.TaskGroup() as tasks:
        while time.monotonic() < end and not notifications:
            tasks.create_task(handle_request(evidence, openai, uuid.uuid4().hex))
            await asyncio.sleep(1 / CALLS_PER_SECOND)


def main(fault: str, *, hurry: bool) -> None:
    faults = {}
    with tempfile.TemporaryDirectory() as home, embedded_broker() as broker, ExitStack() as stack:
        flagd_file = Path(shutil.copy(HERE / "flagd.json", home))
        start_pipeline(stack, broker, flagd_file, hurry=hurry)
        model_url = stack.enter_context(model_server(faults, ANSWER_S))
        evidence = Evidence(KafkaPublisher({"bootstrap.servers": broker}))
        stack.callback(evidence.close)
        connect_flags(evidence, flagd_file)
        stack.callback(api.shutdown)

        asyncio.run(serve(evidence, model_url, HEALTHY_S))
        print(f"The candidate's model now has the fault '{fault}'. This takes a few minutes.", flush=True)
        faults["gpt-4.1"] = fault
        began = time.monotonic()
        asyncio.run(serve(evidence, model_url, LONGEST_S))
        took = time.monotonic() - began

    if not notifications:
        sys.exit(f"no notification within {LONGEST_S} s")
    for notification in notifications:
        print(f"\nNotification after {took:.0f} s:\n{notification['title']}\n{notification['message']}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("fault", nargs="?", choices=FAULTS, default="swap")
    parser.add_argument("--hurry", action="store_true", help="use shorter intervals than the defaults")
    main(**vars(parser.parse_args()))
