"""The service: it names a word's opposite, with the model that the flag `answer` chooses."""

from pathlib import Path

from openai import OpenAI
from openai.types.chat import ChatCompletion
from openfeature import api
from openfeature.contrib.provider.flagd import FlagdProvider
from openfeature.contrib.provider.flagd.config import ResolverType
from openfeature.evaluation_context import EvaluationContext

from evidence_client import Assignments, Evidence
from evidence_client.openfeature import EvidenceProvider


class Service:
    """Answers users, and publishes the evidence. `servers` has each model's base URL."""

    def __init__(self, evidence: Evidence, flagd_file: Path, servers: dict[str, str]) -> None:
        self.evidence = evidence
        self.assignments = Assignments({"answer": "user"})
        flagd = FlagdProvider(resolver_type=ResolverType.FILE, offline_flag_source_path=str(flagd_file))
        api.set_provider_and_wait(EvidenceProvider(flagd, evidence, self.assignments))
        self.clients = {
            model: OpenAI(base_url=url, api_key="none", timeout=10, max_retries=0) for model, url in servers.items()
        }

    def choose_model(self, user: str) -> str:
        return api.get_client().get_string_value("answer", "smollm2-Q4_0", EvaluationContext(user))

    def answer(self, user: str, model: str, word: str) -> str:
        with self.evidence.run(self.assignments.of("answer", user)) as run:
            return text_of(run.answered(self.ask(model, word)))

    def rate(self, user: str, *, solved: bool) -> None:
        self.evidence.outcome(self.assignments.of("answer", user), "task_done", {"solved": solved})

    def ask(self, model: str, word: str) -> ChatCompletion:
        messages = [{"role": "user", "content": f"Opposites. hot: cold, up: down, wet: dry, {word}:"}]
        completions = self.clients[model].chat.completions
        return completions.create(model=model, messages=messages, max_tokens=4, stop=[",", ".", "\n"], temperature=0)


def text_of(response: ChatCompletion) -> str:
    return (response.choices[0].message.content or "").strip()
