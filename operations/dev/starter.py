"""Generates the flag file of `evidence init`, and the code that publishes its events."""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from string import Template
from typing import Any, Final, Literal, NamedTuple
from urllib.parse import quote

from ruamel.yaml import YAML

from contracts.errors import SettingsError
from contracts.flag_files.checklist import GROSS_HARM_RULE, UNANSWERED_RULE
from contracts.flags import Contract, load_contract
from contracts.releases.plan import ReleaseGoal
from operations.new_flag_file import AS_GOOD_MARGIN, TEST_LENGTH, format_flag_file, quality_rule, save_flag_file
from pipeline.flag_files.directory import read_flag_files
from sinks.storage.paths import exists

Language = Literal["python", "typescript"]
ComparedPart = Literal["models", "prompts"]
SpendingGuardrail = Literal["cost", "tokens"]

BROKER_PORT: Final = 19_092
"""The default port of `evidence dev`. It differs from Kafka's, so that test events cannot reach a real local broker."""

_SPENDING_FIELDS: Final[Mapping[SpendingGuardrail, str]] = {"cost": "estimatedCost", "tokens": "outputTokens"}

_COMMENTS: Final = {
    "  release:": "Approve each step with `evidence release advance`, or add automatic: [canary, ab, expand, finish].",
    "  allocation:": "The traffic split in your flag service. Any other split is reported as a sample ratio mismatch.",
    "    solved:": "Your outcome: the share of tasks that were solved. Rename the metric, its event and its field.",
    "    solved_at_first:": "The same in a short window, so that a rollback rule can judge it early.",
    "    latency:": "The p95 of requests, from the clients' ai_model_call. The margin is the allowed increase.",
    "    tokens:": "Stands in for the cost. If your calls have prices, use the field estimatedCost.",
    "  rollbackWhen:": "If a rule fires, `evidence respond` rolls the flag back. Missing telemetry only warns.",
}

_SNIPPETS: Final[dict[Language, str]] = {
    "python": """\
from evidence_client import Assignment, Evidence, KafkaPublisher$imports
$sdk_imports

evidence = Evidence(KafkaPublisher({"bootstrap.servers": $servers}))
$sdk_clients
$table = {$control_name: $control, $candidate_name: $candidate}

# For each request. Your feature flag gives the variation: $control_name or $candidate_name.
with evidence.run(Assignment($flag, unit_id, variation, assignment_unit=$unit$promised)) as run:
    run.answered($call)
run.outcome("task_done", {"solved": True})
""",
    "typescript": """\
import { Evidence, kafkaPublisher } from "evidence-client";
import kafkajs from "kafkajs";
$sdk_imports

const kafka = new kafkajs.Kafka({ brokers: $brokers });
const producer = () => kafka.producer({ createPartitioner: kafkajs.Partitioners.DefaultPartitioner });
const evidence = new Evidence(kafkaPublisher(producer));
$sdk_clients
const $table = { $control_name: $control, $candidate_name: $candidate };

// For each request. Your feature flag gives the variation: $control_name or $candidate_name.
const assignment = { flagKey: $flag, unitId, variation, assignmentUnit: $unit$promised };
await evidence.run(assignment, (run) =>
  run.answered($call),
);
evidence.outcome(assignment, "task_done", { solved: true });
""",
}


class _SdkCode(NamedTuple):
    """How a language imports a model's SDK, creates its client, and calls it."""

    import_line: str
    client: str
    call: str


_OPENAI: Final[Mapping[Language, _SdkCode]] = {
    "python": _SdkCode(
        "from openai import OpenAI",
        "openai = OpenAI(timeout=30, max_retries=0)  # each retry would wait another 30 s",
        "openai.chat.completions.create($arguments)",
    ),
    "typescript": _SdkCode(
        'import OpenAI from "openai";',
        "const openai = new OpenAI({ timeout: 30_000, maxRetries: 0 }); // each retry would wait another 30 s",
        "openai.chat.completions.create({ $arguments })",
    ),
}
_ANTHROPIC: Final[Mapping[Language, _SdkCode]] = {
    "python": _SdkCode(
        "from anthropic import Anthropic",
        "anthropic = Anthropic(timeout=30, max_retries=0)  # each retry would wait another 30 s",
        "anthropic.messages.create($arguments, max_tokens=1024)",
    ),
    "typescript": _SdkCode(
        'import Anthropic from "@anthropic-ai/sdk";',
        "const anthropic = new Anthropic({ timeout: 30_000, maxRetries: 0 }); // each retry would wait another 30 s",
        "anthropic.messages.create({ $arguments, max_tokens: 1024 })",
    ),
}
_CALL_BY_VARIATION: Final[Mapping[Language, str]] = {
    "python": "\n        {}\n        if variation == $control_name\n        else {}\n    ",
    "typescript": "\n    variation === $control_name\n      ? {}\n      : {},\n  ",
}

_SNIPPET_PARTS: Final[Mapping[tuple[Language, ComparedPart], Mapping[str, str]]] = {
    ("python", "models"): {"arguments": "model=models[variation], messages=messages"},
    ("typescript", "models"): {"arguments": "model: models[variation], messages"},
    ("python", "prompts"): {
        "imports": ", Route",
        "promised": ", promised=Route(prompt_version=prompts[variation])",
        "arguments": "model=model, messages=messages_for(prompts[variation])",
    },
    ("typescript", "prompts"): {
        "promised": ", promised: { promptVersion: prompts[variation] }",
        "arguments": "model, messages: messagesFor(prompts[variation])",
    },
}


@dataclass(frozen=True, slots=True)
class StarterFlag:
    """A flag that compares two models, or two versions of a prompt."""

    key: str
    control: str
    candidate: str
    unit: str = "user"
    plan: Mapping[str, object] | None = None
    """The block `release`. Without it, the A/B test begins at once."""
    window: str = "1d"
    """When a user begins to count. The primary metric also counts later visits."""
    goal: ReleaseGoal = "better"
    names: tuple[str, str] = ("control", "candidate")
    guardrail: SpendingGuardrail = "cost"
    compares: ComparedPart = "models"

    def save(self, directory: Path, now: datetime) -> Contract:
        """Write the flag file. Raises SettingsError if the flag already has a file."""
        file = directory / f"{quote(self.key, safe='').lstrip('.')}.yaml"
        contract = load_contract(self._text(now), str(file), is_new=True)
        existing = file if exists(file) else _find_flag_file(directory, self.key)
        if existing:
            raise SettingsError(f"{existing} already exists for this flag; edit it, or choose another flag key")
        save_flag_file(contract, overwrite=False)
        return contract

    def snippet(self, language: Language, servers: str = f"127.0.0.1:{BROKER_PORT}") -> str:
        """Return the code that publishes the flag's events; by default, to `evidence dev`."""
        texts = {"flag": self.key, "control": self.control, "candidate": self.candidate, "unit": self.unit}
        texts["control_name"], texts["candidate_name"] = self.names
        values = texts | {"servers": servers, "brokers": [*map(str.strip, servers.split(","))]}
        literals = {name: json.dumps(value, ensure_ascii=False) for name, value in values.items()}
        code = {"table": self.compares, "imports": "", "promised": "", **_SNIPPET_PARTS[language, self.compares]}
        template = Template(_SNIPPETS[language]).safe_substitute(self._sdk_code(language))
        return Template(template).substitute(literals | code)

    def _sdk_code(self, language: Language) -> dict[str, str]:
        """Return the parts of a snippet that call the models. Most providers and gateways accept OpenAI's SDK."""
        models = (self.control, self.candidate) if self.compares == "models" else ("",)
        sdks = dict.fromkeys((_ANTHROPIC if model.startswith("claude-") else _OPENAI)[language] for model in models)
        imports, clients, calls = zip(*sdks, strict=True)
        call = calls[0] if len(calls) == 1 else _CALL_BY_VARIATION[language].format(*calls)
        return {"sdk_imports": "\n".join(imports), "sdk_clients": "\n".join(clients), "call": call}

    def _text(self, now: datetime) -> str:
        """Return the YAML of the flag file, with default metrics and rollback rules, and comments that explain them."""
        control, candidate = self.names
        goal = {"goal": self.goal} if self.goal == "as_good" else {}
        margin = {"margin": AS_GOOD_MARGIN} if goal else {}
        later_visits = {"window": f"{TEST_LENGTH.days}d", "minimumWindow": self.window}
        flag = {
            "key": self.key,
            "type": "string",
            "variations": {control: self.control, candidate: self.candidate},
            "assignment": {"unit": self.unit},
            "rollback": {"defaultVariation": control},
        }
        if self.compares == "prompts":  # without a model, so that another flag can decide that
            routes = {control: {"promptVersion": self.control}, candidate: {"promptVersion": self.candidate}}
            flag |= {"type": "json", "variations": routes}

        schedule = {
            "decisionDate": now.date() + TEST_LENGTH,
            "states": [{"state": "ab", "from": f"{now:%Y-%m-%dT%H:%M}:00Z"}],
        }
        metric = partial(_metric, window=self.window)
        p95_of_requests = {"kind": "quantile", "quantile": 0.95, "aggregate": "each_weighted"}
        spending_field = _SPENDING_FIELDS[self.guardrail]
        total = f"total_{self.guardrail}"
        experiment = {
            "key": f"{self.key}_test",
            "owner": "your_team",
            "cleanup": f"Remove the losing {self.compares.removesuffix('s')} from the code",
            **({} if control == "control" else {"control": control}),
            **({"release": {**self.plan, **goal}} if self.plan else schedule | goal),
            "allocation": {control: 0.5, candidate: 0.5},
            "metrics": {
                "solved": metric("task_done", "solved", goal="increase", **later_visits, **margin),
                "solved_at_first": metric("task_done", "solved", goal="increase"),
                "latency": metric("ai_model_call", "latencyMs", **p95_of_requests, margin="20%"),
                self.guardrail: metric("ai_model_call", spending_field, margin="20%"),
                total: metric("ai_model_call", spending_field, aggregate="sum"),
            },
            "factWindow": self.window,
            "primaryMetric": "solved",
            "guardrailMetrics": ["latency", self.guardrail],
            "rollbackWhen": {
                "severe_finding": {"severity": "severe", "confirmed": True},
                "gross_harm": YAML().load(GROSS_HARM_RULE),
                "unanswered_requests": YAML().load(UNANSWERED_RULE),
                "fallbacks": {"above": 0.05, "window": "15m", "minimumUnits": 200},
                # The rule needs 20 units in that time; 3,000 users a day give 40.
                "missing_telemetry": {"for": "20m"},
                **quality_rule("solved_at_first"),
                # The mean cost per request misses a candidate that makes users send more requests.
                "spending": {"metric": total, "worseBy": "50%"},
            },
            "rollbackAction": {
                "immediate": "Serve the previous route to everyone in your flag service",
                "scoped": "Serve the previous route to that segment",
            },
        }

        text = format_flag_file(flag, experiment)
        for line_start, comment in _COMMENTS.items():
            indentation = line_start.removesuffix(line_start.lstrip())
            text = text.replace(f"\n{line_start}", f"\n{indentation}# {comment}\n{line_start}")
        return text


def _metric(event: str, field: str, **options: object) -> dict[str, Any]:
    """Return a metric's entry for the flag file; by default, a mean that should decrease."""
    defaults = {"kind": "mean", "aggregate": "mean", "goal": "decrease"}
    return {"event": event, "field": field, **defaults, **options}


def _find_flag_file(directory: Path, flag_key: str) -> str | None:
    """Return the path of the file in the directory that defines this flag, if any."""
    with suppress(SettingsError, KeyError):
        return read_flag_files(directory).contracts.flags[flag_key].file
    return None
