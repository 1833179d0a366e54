"""A release owner who reads the questions of a generated service's readout, and does what an answer says."""

import json
import re
import shlex
from functools import reduce

from ruamel.yaml import YAML

from benchmarks.laws.services import DAYS, FLAG_KEY
from benchmarks.releases.scenario import microseconds_of, time_of
from benchmarks.releases.worker import LocalWorker
from contracts.flags import load_contract
from contracts.releases.planned_flags import PlannedFlag
from readout.decide.readout import readout
from readout.observe.lake import observe
from responder.release.approvals import new_step
from sinks.committing.contract_store import ContractRelease, ContractStore
from sinks.storage import LocalStorage
from tests.support.commands import run_here

_PLACES = {"the flag": ["flag"], "the experiment": ["experiment"]}
_NAMED_PLACES = {"metric": ["experiment", "metrics"], "variation": ["flag", "variations"]}


class RunningTest:
    """A test that is run by hand, with `states`."""

    def __init__(self, folder, service):
        self.lake = folder / "lake"
        self.path = folder / "flags" / "route.yaml"
        self.path.parent.mkdir()
        self.file = json.loads(service.flag_file())
        self._begin(service.events())

    def observe(self):
        return observe(self.lake, FLAG_KEY, time_of(DAYS))

    def read(self):
        return readout(self.observe())

    def run(self, command):
        variables = {"EVIDENCE_LAKE": str(self.lake), "EVIDENCE_FLAGS": str(self.path.parent)}
        return run_here(variables | {"EVIDENCE_BOOTSTRAP_SERVERS": "127.0.0.1:1"}, *shlex.split(command)[1:])

    def follow(self, answer):
        """Run an answer's command, or make its edit of the flag file and deploy that."""
        if command := re.fullmatch(r"run (evidence .+)", answer):
            ended = self.run(command[1])
            assert ended.returncode == 0, ended
            return
        if appended := re.fullmatch(r"add (.+) to the list (\S+)\.(\w+)", answer):
            entries, path, name = appended.groups()
            self._block(path.split(".")).setdefault(name, []).extend(YAML(typ="safe").load(f"[{entries}]"))
        else:
            edits = re.findall(r"(?:^add|^set|and) (.+?) (?:to|in) (the (\w+)(?: (?!and\b)(\w+))?)", answer)
            assert edits, answer
            for fields, place, kind, name in edits:
                block = self._block([*_NAMED_PLACES[kind], name] if name else _PLACES[place])
                block.update(YAML(typ="safe").load("{" + fields.replace(" and ", ", ") + "}"))
        self.deploy()

    def start_over(self, answer, _fixed_service):
        """Drop the events from before a fix, if an answer says so. Return whether it does."""
        if not answer.endswith("let the state ab begin after that fix"):
            return False
        self.file["experiment"]["states"] = [{"state": "ab", "from": time_of(DAYS - 0.001)}]
        self.deploy()
        return True

    def deploy(self, day=DAYS):
        self._worker.use(self._contract(), day)
        self._worker.read([], day)

    def _begin(self, events):
        self._worker = LocalWorker(self.lake)
        self.deploy(day=0)
        self._worker.read(events, DAYS)

    def _contract(self):
        return load_contract(json.dumps(self.file, default=str), str(self.path))

    def _block(self, path):
        *parents, name = path
        parent = reduce(dict.__getitem__, parents, self.file)
        if isinstance(parent[name], str):  # a variation that only names its model
            parent[name] = {"modelRoute": parent[name]}
        return parent[name]


class PlannedTest(RunningTest):
    """The A/B test of a release plan."""

    def start_over(self, answer, _fixed_service):
        commands = re.search(r"start over with (.+) and, once that has taken effect, (.+)", answer)
        steps = ContractStore(LocalStorage(self.lake)).steps
        for command in commands.groups() if commands else ():
            self.follow(f"run {command} --yes")
            records = steps.read(FLAG_KEY)  # as the responder would
            steps.append(records[-1].settled("verified", time_of(DAYS), ""), records)
            self.deploy()
        return bool(commands)

    def deploy(self, day=DAYS):
        store = ContractStore(LocalStorage(self.lake))
        flag = PlannedFlag(self._contract(), store.steps.read(FLAG_KEY))
        contract = flag.contract()
        self._worker.use(contract, day)
        store.save(flag.file)
        release = ContractRelease(
            FLAG_KEY, contract.version, microseconds_of(day), f"here:{self.path}", flag.file.version, len(flag.records)
        )
        store.add_release(release, len(store.releases()))
        self._worker.read([], day)

    def _begin(self, events):
        experiment = self.file["experiment"]
        del experiment["states"], experiment["decisionDate"]
        experiment["release"] = {"canary": "5%", "test": "28d"}
        flag = PlannedFlag(self._contract())
        step = new_step(flag, "ab", flag.split_of("ab"), time_of(0), by="ada")
        self._worker = LocalWorker(self.lake)
        ContractStore(LocalStorage(self.lake)).steps.append(step.settled("verified", time_of(0), ""), ())
        self.deploy(day=0)
        self._worker.read(events, DAYS)


class ImportedTest(RunningTest):
    """A file of events, and a flag file without `states`."""

    def start_over(self, answer, fixed_service):
        if not answer.endswith("import the corrected file with --replace"):
            return False
        self._save(fixed_service.events())
        self.follow(f"run {self._command} --replace")
        return True

    def deploy(self):
        self.path.write_text(self._contract().text)
        ended = self.run(self._command)
        assert ended.returncode in {0, 4}, ended  # 4: some rows are invalid
        self._command = self.read().imported.repeat_command

    def _begin(self, events):
        del self.file["experiment"]["states"]
        self._command = shlex.join(["evidence", "import", "--local", str(self._save(events))])
        self.deploy()

    def _save(self, events):
        data = self.lake.with_name("events.jsonl")
        data.write_bytes(b"\n".join(event.value for event in events))
        return data


WAYS_TO_RUN = {"running": RunningTest, "planned": PlannedTest, "imported": ImportedTest}
