"""A real Dask scheduler and its workers, as separate processes on loopback."""

import json
import os
import subprocess
import sys
from contextlib import closing, contextmanager

from distributed import Client
from distributed.cli import dask_scheduler, dask_worker

from tests.support import ROOT
from tests.support.waiting import until

ON_LOOPBACK = ("--host", "127.0.0.1", "--no-dashboard", "--dashboard-address", "127.0.0.1:0")


class DaskCluster:
    """Its processes get the environment of this process, and `variables`."""

    def __init__(self, directory, variables):
        self.directory = directory
        self.variables = {"PYTHONPATH": str(ROOT), "DASK_TEMPORARY_DIRECTORY": str(directory), **variables}
        self.processes = []
        self.workers = {}
        self.scheduler = self.address = None

    def start_scheduler(self, *options):
        file = self.directory / "scheduler.json"
        self.scheduler = self._start("scheduler", "--port", "0", "--scheduler-file", str(file), *options)
        until(lambda: file.exists() and file.read_text().rstrip().endswith("}"), 120, "the Dask scheduler")
        self.address = json.loads(file.read_text())["address"]

    def start_workers(self, *names, setup=""):
        """Start workers without a nanny, which would restart them. Each first runs the Python code `setup`."""
        for name in names:
            options = ("--name", name, "--nthreads", "1", "--no-nanny")
            self.workers[name] = self._start("worker", self.address, *options, setup=setup)
        until(lambda: {*names} <= self.worker_names(), 120, "the Dask workers")

    def kill_worker(self, name):
        self.workers.pop(name).kill()
        until(lambda: name not in self.worker_names())

    def worker_names(self):
        with self.client() as client:
            return {worker["name"] for worker in client.scheduler_info(n_workers=-1)["workers"].values()}

    def ask_workers(self, function):
        """Return the result of `function(dask_worker)` on each worker."""
        with self.client() as client:
            return [*client.run(function).values()]

    def client(self):
        return Client(self.address, set_as_default=False)

    def close(self):
        for process in self.processes:
            process.kill()
            process.wait()

    def _start(self, *arguments, setup=""):
        program = f"{setup}\nfrom dask.__main__ import main; main()"
        command = [sys.executable, "-c", program, *arguments, *ON_LOOPBACK]
        with (self.directory / "dask.log").open("ab") as log:
            process = subprocess.Popen(
                command, cwd=self.directory, env=os.environ | self.variables, stdout=log, stderr=log
            )
        self.processes.append(process)
        return process


def parse_dask_command(words):
    """Return the options of a `dask scheduler` or `dask worker` command, as Dask reads them."""
    program, name, *arguments = words
    assert program == "dask"
    command = {"scheduler": dask_scheduler, "worker": dask_worker}[name].main
    return command.make_context(name, arguments).params


@contextmanager
def dask_cluster(directory, *scheduler_options, **variables):
    """Yield a cluster that has no workers yet."""
    with closing(DaskCluster(directory, variables)) as cluster:
        cluster.start_scheduler(*scheduler_options)
        yield cluster
