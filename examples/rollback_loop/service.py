"""The service of the example: it answers with the model that a flag chooses."""

import asyncio
import json
import random
from contextlib import suppress
from pathlib import Path

from openai import APIError, AsyncOpenAI

from evidence_client import Assignment, Evidence, Route

FLAG = "answer_model"
DEADLINE_S = 5


async def answer(evidence: Evidence, openai: AsyncOpenAI, assignment: Assignment) -> str:
    """Call the model. `evidence.run` and `run.answered` are the whole integration."""
    async with evidence.run(assignment) as run:
        stream = await openai.chat.completions.create(
            model=run.promised.model_route,
            messages=[{"role": "user", "content": "Where is my order?"}],
            stream=True,
            stream_options={"include_usage": True},
        )
        return "".join([chunk.choices[0].delta.content or "" async for chunk in run.answered(stream) if chunk.choices])


async def handle_request(evidence: Evidence, openai: AsyncOpenAI, assignment: Assignment) -> None:
    with suppress(APIError, TimeoutError):  # a real service would show an error page
        await asyncio.wait_for(answer(evidence, openai, assignment), DEADLINE_S)


def assign(flagd_file: Path, conversation: str) -> Assignment:
    """Evaluate the flag. A real service uses OpenFeature's flagd provider, as client/README.md describes."""
    flag = json.loads(flagd_file.read_text())["flags"][FLAG]
    variation = flag["defaultVariant"]
    if "targeting" in flag:
        weights = dict(flag["targeting"]["fractional"])
        [variation] = random.Random(conversation).choices([*weights], [*weights.values()])  # noqa: S311 - no secret
    return Assignment(FLAG, conversation, variation, "conversation", promised=Route(flag["variants"][variation]))
