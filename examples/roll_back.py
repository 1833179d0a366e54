"""Posts each rollback signal that asks for a rollback to ROLLBACK_WEBHOOK, with --apply.

A starting point for a program of your own. Prefer `evidence respond`, which knows the flag services, verifies the
effect and notifies people. See docs/rolling-back.md.
"""

import json
import os
import ssl
import sys
from datetime import UTC, datetime, timedelta
from http.client import HTTPException
from typing import Any
from urllib.request import HTTPRedirectHandler, HTTPSHandler, Request, build_opener

from confluent_kafka import Consumer

APPLY = "--apply" in sys.argv
TARGET = "fallback"  # what your webhook serves, as in flag.rollback.defaultVariation of the flag file
EXPOSURES = os.environ.get("EVIDENCE_EXPOSURES_TOPIC", "exposures")  # as for your workers

Signal = dict[str, Any]  # `evidence contracts schema signal` describes it


class NoRedirects(HTTPRedirectHandler):
    """Makes a redirect an error: a login page would answer 200."""

    def redirect_request(self, *_: object) -> None:
        return None


def objection(signal: Signal) -> str | None:
    """Return why a person has to decide, if one has to."""
    if signal.get("exposuresTopic", EXPOSURES) != EXPOSURES:  # such as a drill in staging
        return f"it is about the topic {signal['exposuresTopic']}, and EVIDENCE_EXPOSURES_TOPIC is {EXPOSURES}"
    if signal["severity"] != "severe" or "segment" in signal:
        return "it is a warning, or about one segment"
    if signal.get("variation") == TARGET or signal["evidence"]["numbers"].get("target_is_healthier") == 0:
        return f"{TARGET} is no healthier"
    if datetime.now(UTC) - datetime.fromisoformat(signal["time"]) > timedelta(hours=1):
        return "it is more than an hour old"
    return None if APPLY else "run with --apply to post it"


def handle(signal: Signal) -> str:
    """Post a signal if it asks for a rollback, and say what was done. Its `id` is the same if it is posted again."""
    if why := objection(signal):
        return f"left to people: {why}"
    request = Request(os.environ["ROLLBACK_WEBHOOK"], json.dumps(signal).encode(), {"Content-Type": "application/json"})
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # it rejects most private authorities
    build_opener(NoRedirects, HTTPSHandler(context=context)).open(request, timeout=30).close()
    return "posted"


def main() -> None:
    """Handle each signal once, and retry until that succeeds or its harm is over."""
    servers = os.environ.get("EVIDENCE_BOOTSTRAP_SERVERS", "localhost:9092")
    group = {"group.id": f"roll_back{'' if APPLY else '_dry_run'}", "enable.auto.commit": False}
    consumer = Consumer({"bootstrap.servers": servers, "auto.offset.reset": "earliest", **group})
    consumer.subscribe([os.environ.get("EVIDENCE_SIGNALS_TOPIC", "rollback_signals")])
    waiting: dict[str, Signal] = {}
    handled: set[str] = set()
    has_read = False

    while True:
        record = consumer.poll(1.0)
        if record is not None and record.error() is None:
            signal = json.loads(record.value())
            has_read = True
            if "ended" in signal:
                handled.add(signal["id"])
            waiting[signal["id"]] = signal
            continue  # the end of a signal may be there already

        for key, signal in [*waiting.items()]:
            try:
                if key not in handled:
                    print(signal["flagKey"], key, handle(signal), flush=True)
            except (OSError, HTTPException) as error:
                print(signal["flagKey"], key, f"is tried again: {error}", flush=True)
            else:
                handled.add(key)
                del waiting[key]
        if has_read and not waiting:  # after a restart, the program begins with what was waiting
            consumer.commit()
            has_read = False


if __name__ == "__main__":
    if "ROLLBACK_WEBHOOK" not in os.environ:
        sys.exit("set ROLLBACK_WEBHOOK; for a flag service, use: evidence respond")
    main()
