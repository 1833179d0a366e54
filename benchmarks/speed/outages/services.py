"""One service per client. Each yields a function that starts a streamed request, given flagd's evaluation."""

import asyncio
import json
from contextlib import asynccontextmanager, suppress
from subprocess import PIPE

from openai import AsyncOpenAI

from evidence_client import Assignment, Evidence, KafkaPublisher, Route
from tests.support import ROOT


@asynccontextmanager
async def python_service(bootstrap, topics, timeout_s):
    """Answer with the OpenAI SDK, under a deadline of asyncio."""
    evidence = Evidence(KafkaPublisher({"bootstrap.servers": bootstrap}, topics=topics))

    async def answer(flag_key, unit, details, url):
        assignment = Assignment(flag_key, unit, details.variant, "conversation", promised=Route(details.value))
        with suppress(Exception):  # a real service would show an error page
            async with asyncio.timeout(timeout_s), evidence.run(assignment) as run:
                stream = await openai.with_options(base_url=url).chat.completions.create(
                    model=details.value, messages=[{"role": "user", "content": "Where is my order?"}], stream=True
                )
                async for _ in run.answered(stream):
                    pass

    try:
        async with AsyncOpenAI(api_key="dummy", max_retries=0) as openai, asyncio.TaskGroup() as tasks:
            _ = openai.chat.completions  # the SDK imports this lazily, which would use up the first deadlines
            yield lambda *request: tasks.create_task(answer(*request))
    finally:
        evidence.close()


@asynccontextmanager
async def typescript_service(bootstrap, topics, timeout_s):
    """Answer with the AI SDK's `streamText`, in a child process."""
    program = ROOT / "client-ts/test/outage-service.ts"
    node = await asyncio.create_subprocess_exec("node", program, bootstrap, json.dumps(topics), stdin=PIPE, stdout=PIPE)

    def start(flag_key, unit, details, url):
        assert node.returncode is None, "the TypeScript service has ended"
        evaluation = {"flagKey": flag_key, "variant": details.variant, "value": details.value, "reason": details.reason}
        request = {"details": evaluation, "targetingKey": unit, "baseURL": url, "timeout": round(timeout_s * 1000)}
        node.stdin.write(json.dumps(request).encode() + b"\n")

    try:
        assert await node.stdout.readline(), "the TypeScript service does not start; run npm ci in client-ts"
        yield start
    finally:
        with suppress(ProcessLookupError):
            node.terminate()
        await node.communicate()


SERVICES = {"Python": python_service, "TypeScript": typescript_service}
