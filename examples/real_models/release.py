"""Takes the candidate from the offline gate to all users, and compares the readout with the users' own count."""

import csv
import json
import math
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import webbrowser
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any

from models import model_file
from openfeature import api
from questions import OPPOSITES
from servers import llama_server
from service import Service, text_of
from users import Visit, visiting

from evidence_client import Evidence, KafkaPublisher

HERE = Path(__file__).parent
EVIDENCE = (sys.executable, "-m", "evidence_pipeline")
CONTROL = "smollm2-Q4_0"
CANDIDATE = "smollm2-Q8_0"
STOPPED = 5  # an exit code of `evidence release wait`


def run_release(models_folder: Path, *, hang: bool) -> bool:
    """Run the example, and return whether it ended as it should."""
    with ExitStack() as stack:
        files = {model: model_file(model, models_folder) for model in (CONTROL, CANDIDATE)}
        servers = {model: stack.enter_context(llama_server(file)) for model, file in files.items()}

        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        flagd_file = Path(shutil.copy(HERE / "flagd.json", home))
        settings = stack.enter_context(pipeline(flagd_file))

        evidence = Evidence(KafkaPublisher({"bootstrap.servers": settings["EVIDENCE_BOOTSTRAP_SERVERS"]}))
        stack.callback(evidence.close)
        service = Service(evidence, flagd_file, {model: server.url for model, server in servers.items()})
        stack.callback(api.shutdown)

        print(f"\nThe offline gate: both models answer {len(OPPOSITES)} questions, which also warms them up.")
        evaluate(service, home / "results.csv")
        if run(settings, "gate", "answer", home / "results.csv", "--record") != 0:
            return False

        print("\nUsers begin to ask. The release now runs itself.")
        visits = stack.enter_context(visiting(service))
        if hang:
            is_right = survives_hang(settings, servers[CANDIDATE].process)
        else:
            is_right = wins(settings) and readout_agrees(settings, visits)

        if sys.stdin.isatty():
            input("\nThe page stays open. Press Enter to stop everything.")
        return is_right


@contextmanager
def pipeline(flagd_file: Path) -> Iterator[dict[str, str]]:
    """Run `evidence dev`, open its page, and yield the environment that further commands need."""
    command = [*EVIDENCE, "dev", "--flags", HERE / "flags", "--port", "0", "--broker-port", "0"]
    command += ["--apply", "--service", "flagd", "--url", flagd_file]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:  # noqa: S603
        try:
            settings = _read_banner(process.stdout)
            threading.Thread(target=sys.stdout.writelines, args=[process.stdout], daemon=True).start()
            yield {name: value for name, value in os.environ.items() if not name.startswith("EVIDENCE_")} | settings
        finally:
            process.terminate()
            process.wait()


def _read_banner(lines: Iterator[str]) -> dict[str, str]:
    for line in lines:
        print(line, end="")
        match line.split(maxsplit=1):
            case ["Open", url] if sys.stdin.isatty():
                webbrowser.open(url.strip())
            case ["export", variables]:
                return dict(variable.split("=", 1) for variable in shlex.split(variables))
    sys.exit("evidence dev did not start; see its error above")


def run(settings: dict[str, str], *arguments: str | Path) -> int:
    """Show a command of `evidence`, run it, and return its exit code."""
    print(f"\n$ evidence {shlex.join(map(str, arguments))}")
    return subprocess.call([*EVIDENCE, *arguments], env=settings)  # noqa: S603


def evaluate(service: Service, results: Path) -> None:
    """Let both models answer all questions, and write the scores for `evidence gate`."""

    def scores(model: str) -> list[tuple[str, str, int]]:
        answers = {word: text_of(service.ask(model, word)) for word in OPPOSITES}
        return [(word, model, int(answer == OPPOSITES[word])) for word, answer in answers.items()]

    with results.open("w", newline="") as file, ThreadPoolExecutor() as pool:
        writer = csv.writer(file)
        writer.writerow(["case", "model", "correct"])
        for rows in pool.map(scores, [CONTROL, CANDIDATE]):
            writer.writerows(rows)


def wins(settings: dict[str, str]) -> bool:
    exit_code = run(settings, "release", "wait", "answer", "--to", "finish")
    run(settings, "readout", "answer")
    return exit_code == 0


def survives_hang(settings: dict[str, str], server: subprocess.Popen) -> bool:
    """Freeze the candidate's server during the A/B test, and return whether the candidate is rolled back."""
    if run(settings, "release", "wait", "answer", "--to", "ab") != 0:
        return False

    print(f"\nThe server of {CANDIDATE} now hangs: it accepts connections, and answers nothing.")
    server.send_signal(signal.SIGSTOP)
    exit_code = run(settings, "release", "wait", "answer", "--to", "finish", "--timeout", "10m")
    run(settings, "readout", "answer")
    return exit_code == STOPPED


def readout_agrees(settings: dict[str, str], visits: list[Visit]) -> bool:
    """Print the A/B test's users and results, by the readout and by the service, and return whether they are equal."""
    readout = _complete_readout(settings)
    solved = readout["metrics"][0]
    reported = {
        CONTROL: (solved["control_units"], solved["control_value"]),
        CANDIDATE: (solved["units"], solved["value"]),
    }
    step_times = {step["kind"]: step["since"] for step in readout["release"]["steps"]}
    start = datetime.fromisoformat(step_times["ab"])
    end = datetime.fromisoformat(step_times["expand"])

    print(f"\n{'The A/B test':14}{'by the readout':>24}{'by the service':>24}")
    agreements = []
    for model, (users, share) in reported.items():
        results = [visit.solved for visit in visits if visit.model == model and start <= visit.began < end]
        own_share = sum(results) / len(results)
        print(f"{model:14}{_describe(users, share):>24}{_describe(len(results), own_share):>24}")
        agreements.append(users == len(results) and math.isclose(share, own_share))
    print("The figures are equal." if all(agreements) else "The figures differ; please report this.")
    return all(agreements)


def _complete_readout(settings: dict[str, str]) -> dict[str, Any]:
    """Return the readout once the last users of the test count, which takes over a minute, or else give up."""
    for _ in range(12):
        readout = json.loads(subprocess.check_output([*EVIDENCE, "readout", "answer", "--json"], env=settings))  # noqa: S603
        solved = readout["metrics"][0]
        if solved["control_units"] + solved["units"] == sum(readout["units"].values()):
            break
        time.sleep(10)
    return readout


def _describe(users: int, share: float) -> str:
    return f"{share:.1%} of {users} users"
