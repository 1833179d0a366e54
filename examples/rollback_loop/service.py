"""The service of the example: it answers with the model that a flag chooses, through OpenFeature and flagd."""

import asyncio
from contextlib import suppress
from pathlib import Path

from openai import APIError, AsyncOpenAI
from openfeature import api
from openfeature.contrib.provider.flagd import FlagdProvider
from openfeature.contrib.provider.flagd.config import ResolverType
from openfeature.evaluation_context import EvaluationContext

from evidence_client import Assignments, Evidence
from evidence_client.openfeature import EvidenceProvider

FLAG = "answer_model"
DEFAULT_MODEL = "gpt-4o"  # answers if the flag cannot be evaluated
DEADLINE_S = 5

assignments = Assignments({FLAG: "conversation"})


def connect_flags(evidence: Evidence, flagd_file: Path) -> None:
    """Let OpenFeature evaluate flagd's file in this process, and store each evaluation in `assignments`.

    The provider reloads the file when the responder changes it. For a flagd server, use `FlagdProvider(host, port)`.
    """
    provider = FlagdProvider(resolver_type=ResolverType.FILE, offline_flag_source_path=str(flagd_file))
    api.set_provider_and_wait(EvidenceProvider(provider, evidence, assignments))


async def answer(evidence: Evidence, openai: AsyncOpenAI, conversation_id: str) -> str:
    """Evaluate the flag, and call its model. `evidence.run` and `run.answered` record the request."""
    model = api.get_client().get_string_value(FLAG, DEFAULT_MODEL, EvaluationContext(conversation_id))

    async with evidence.run(assignments.of(FLAG, conversation_id)) as run:
        stream = await openai.chat.completions.create(
            model=model,
            messages=[{"role": "user", "content": "Where is my order?"}],
            stream=True,
            stream_options={"include_usage": True},
        )
        return "".join([chunk.choices[0].delta.content or "" async for chunk in run.answered(stream) if chunk.choices])


async def handle_request(evidence: Evidence, openai: AsyncOpenAI, conversation_id: str) -> None:
    with suppress(APIError, TimeoutError):  # a real service would show an error page
        await asyncio.wait_for(answer(evidence, openai, conversation_id), DEADLINE_S)
