"""The command `evidence init`."""

import os
import shlex
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from cli.console import print_result
from contracts.errors import ContractError, SettingsError
from contracts.flag_files.model_names import looks_self_hosted
from contracts.releases.plan import ReleaseGoal
from operations.dev.starter import ComparedPart, Language, SpendingGuardrail, StarterFlag
from operations.new_flag_file import TEST_LENGTH


def init(  # noqa: PLR0913 - the options of the command
    flag: Annotated[str, typer.Argument(help="The key of the flag, as in your flag service.")],
    *,
    control: Annotated[str, typer.Option(metavar="MODEL", help="The model that answers today.")],
    candidate: Annotated[str, typer.Option(metavar="MODEL", help="The model to test.")],
    compare: Annotated[
        ComparedPart, typer.Option(help="With prompts, --control and --candidate are prompt versions, for any model.")
    ] = "models",
    canary: Annotated[
        str | None, typer.Option(metavar="PERCENT", help="Write a release plan that begins with a canary, such as 5%.")
    ] = None,
    goal: Annotated[
        ReleaseGoal, typer.Option(help="With as_good, the candidate passes if it is at most 3 points worse.")
    ] = "better",
    guardrail: Annotated[
        SpendingGuardrail | None,
        typer.Option(help="Use tokens if a model has no price. Default: cost, unless a name looks self-hosted."),
    ] = None,
    names: Annotated[
        str, typer.Option(metavar="A,B", help="The names of the two variations, such as v1,v2.")
    ] = "control,candidate",
    unit: Annotated[str, typer.Option(metavar="NAME", help="What the flag assigns, such as conversation.")] = "user",
    language: Annotated[
        Language | None, typer.Option(help="The language of the code. Default: TypeScript if there is a package.json.")
    ] = None,
    flags: Annotated[Path, typer.Option(envvar="EVIDENCE_FLAGS", help="The folder of flag files.")] = Path("flags"),
) -> None:
    """Write a flag file that compares two models or prompts, and print the code that publishes its events.

    Without --canary, the A/B test begins now.
    """
    plan = None if canary is None else {"canary": canary, "test": f"{TEST_LENGTH.days}d"}
    control_name, _, candidate_name = map(str.strip, names.partition(","))
    if not control_name or candidate_name in {"", control_name} or "," in candidate_name:
        raise SettingsError("--names needs two different names, such as v1,v2")
    self_hosted = [] if guardrail or compare == "prompts" else [*filter(looks_self_hosted, (control, candidate))]
    guardrail = guardrail or ("tokens" if self_hosted else "cost")
    starter = StarterFlag(
        flag,
        control,
        candidate,
        unit,
        plan,
        goal=goal,
        names=(control_name, candidate_name),
        guardrail=guardrail,
        compares=compare,
    )
    try:
        contract = starter.save(flags, datetime.now(UTC))
    except ContractError as error:
        if error.field == "experiment.release.canary":
            raise SettingsError("--canary must be a percentage from 0.1% to 50%, such as 5%") from None
        raise
    language = language or ("typescript" if Path("package.json").exists() else "python")

    if self_hosted:
        print_result(f"{self_hosted[0]} probably has no list price, so the guardrail is tokens instead of cost.")
    print_result(f"Wrote {contract.file}. Publish its events from your service:\n")
    if servers := os.environ.get("EVIDENCE_BOOTSTRAP_SERVERS"):
        print_result(starter.snippet(language, servers))
        print_result("Give your workers the flag file, and check the events: evidence doctor")
    else:
        print_result(starter.snippet(language))
        print_result("Then watch them arrive: evidence dev")
        if plan:
            print_result("In another terminal, run the export command that evidence dev prints.")
    if plan:
        print_result(f"Then start the canary: evidence release advance {shlex.quote(flag)}")
