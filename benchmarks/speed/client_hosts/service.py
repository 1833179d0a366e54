"""One service for gunicorn, uvicorn and Celery. It does nothing at shutdown.

The action `answer` records a run, `plain` does not, and `stream` streams until its reader leaves.
"""
# ruff: noqa: PLC0415 - each host imports only its own framework

import json
import os
import time

from evidence_client import Assignment, Evidence, KafkaPublisher
from examples.rollback_loop.model_server import chat

RESPONSE, CHUNKS = chat("gpt-4.1")
ASSIGNMENT = Assignment("route", "user", "candidate", "user")


def new_evidence() -> Evidence:
    brokers = {"bootstrap.servers": os.environ["BROKER"]}
    topics = json.loads(os.environ["TOPICS"])
    return Evidence(KafkaPublisher(brokers, topics=topics, exit_timeout=float(os.environ["EXIT_TIMEOUT"])))


def answer(evidence: Evidence, action: str) -> bytes:
    if action == "answer":
        with evidence.run(ASSIGNMENT) as run:
            run.answered(RESPONSE)
    return b"ok"


def endless_model():
    while True:
        yield CHUNKS[1]
        time.sleep(0.02)


def stream(evidence: Evidence):
    with evidence.run(ASSIGNMENT) as run:
        for _ in run.answered(endless_model()):
            yield b"word "


def wsgi():
    evidence = new_evidence()

    def respond(environ, start_response):
        action = environ["PATH_INFO"].strip("/")
        start_response("200 OK", [])
        return stream(evidence) if action == "stream" else [answer(evidence, action)]

    return respond


def asgi():
    import asyncio
    from concurrent.futures import ThreadPoolExecutor
    from contextlib import asynccontextmanager

    from fastapi import BackgroundTasks, FastAPI
    from fastapi.responses import StreamingResponse

    evidence = new_evidence()

    @asynccontextmanager
    async def lifespan(_app):
        """Give asyncio a larger thread pool, as services with slow calls do. It is closed before the client sends."""
        with ThreadPoolExecutor(64) as pool:
            asyncio.get_running_loop().set_default_executor(pool)
            yield

    app = FastAPI(lifespan=lifespan)

    @app.get("/stream")
    def respond_in_chunks(afterwards: BackgroundTasks):
        chunks = stream(evidence)
        afterwards.add_task(chunks.close)
        return StreamingResponse(chunks)

    @app.get("/unclosed")
    def respond_without_closing():
        return StreamingResponse(stream(evidence))

    @app.get("/{action}")
    async def respond(action: str):
        return answer(evidence, action)

    return app
