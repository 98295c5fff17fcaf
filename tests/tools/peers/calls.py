"""Counts the function calls that one operation costs each of tq's processes.

Unlike a duration, a count depends little on the speed of the machine, so it reveals smaller changes. The
count is not exact, because timers also run code, and because slower operations share fewer messages.
"""

from __future__ import annotations

import cProfile
import json
import os
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib.metadata import version
from io import BytesIO
from pathlib import Path
from typing import IO

import tq
from tests.support.archives import unpack_all
from tests.tools.peers import profiled, rounds
from tests.tools.peers.common import ROOT, Runs
from tq import App
from tq.bench.processes import TQ_COMMAND, Process, Sandbox, start_all

OPERATIONS = 1_000
WARM_UP_OPERATIONS = 100
PROFILED_COMMAND = [sys.executable, "-m", profiled.__name__]
SETTINGS = {"limits": {"disk_free_min_bytes": 0}, "storage": {"sync": "inline"}}  # Only main threads are profiled.
COLUMNS = dict.fromkeys(("Client", "Leader", "Each follower", "Worker"), ",.0f")
BEFORE_LIMITS = ("0.4.0", "98f96599")
"""The version and the commit of the last release without named limits."""


def table(only: str, round_count: int) -> Iterator[str]:
    """Yield the calls per operation, for the operations whose name contains ``only``."""
    measurements = {
        "Submission, one node": partial(measure, 1, has_worker=False),
        "Submission, three nodes": partial(measure, 3, has_worker=False),
        "Submission and run, one node": partial(measure, 1, has_worker=True),
        "Submission and run, three nodes": partial(measure, 3, has_worker=True),
    }
    results = rounds.alternate({name: run for name, run in measurements.items() if only in name}, round_count)
    yield from rounds.format_medians(results, COLUMNS, "Operation")
    yield ""
    yield f"{round_count} rounds · tq {version('tq')} · Python {sys.version.split()[0]}"


def overhead_table(_only: str, round_count: int) -> Iterator[str]:
    """Yield the calls per task without limits on three nodes, compared with the last release without named limits."""
    release, commit = BEFORE_LIMITS
    names = f"tq {version('tq')}", f"tq {release}"
    archive = subprocess.run(["git", "archive", commit, "tq"], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    with tempfile.TemporaryDirectory(prefix="tq-peers-") as folder, tarfile.open(fileobj=BytesIO(archive)) as files:
        unpack_all(files, Path(folder))
        runs = [partial(_measure_version, code) for code in (ROOT, Path(folder))]
        results = rounds.alternate(dict(zip(names, runs, strict=True)), round_count)
    yield from rounds.format_medians(results, COLUMNS, "Version")
    yield ""
    yield from rounds.format_ratios(results, [names], list(COLUMNS))
    yield ""
    yield f"{round_count} rounds · Python {sys.version.split()[0]}"


def _measure_version(code: Path) -> list[float]:
    """Measure in a new process, in which the client also comes from the ``tq`` package in the directory ``code``."""
    program = f"from {__name__} import measure; print(list(measure(3, has_worker=True)))"
    environ = {**os.environ, "PYTHONPATH": _search_path(code)}
    figures: list[float] = json.loads(subprocess.check_output([sys.executable, "-P", "-c", program], env=environ))
    return figures


def _search_path(code: Path) -> str:
    return os.pathsep.join([str(code), str(ROOT)])


def measure(node_count: int, *, has_worker: bool) -> tuple[float, float, float, float]:
    """Submit tasks one at a time, and return the calls per task in the order of ``COLUMNS``."""
    with Sandbox("tq-peers-") as sandbox:
        runs, counts_path = Runs(sandbox.folder), sandbox.folder / "counts"
        os.mkfifo(counts_path)
        environ = {
            "PEERS_PIPE": str(runs.path),
            "PEERS_COUNTS": str(counts_path),
            "PYTHONPATH": _search_path(Path(tq.__file__).parents[1]),
        }
        nodes = [sandbox.broker(SETTINGS)] if node_count == 1 else sandbox.brokers(node_count, SETTINGS)
        for node in nodes:
            node.argv[: len(TQ_COMMAND)] = PROFILED_COMMAND
            node.environ |= environ
        start_all(nodes)
        leader, *followers = sorted(nodes, key=lambda node: not node.is_leader())
        argv = [*PROFILED_COMMAND, "worker", "tests.tools.peers.on_tq", "--brokers", leader.address]
        workers = [sandbox.process("worker", argv, environ=environ)] if has_worker else []
        for worker in workers:
            worker.start()
        app = App(brokers=leader.address)
        task = app.task(name="tests.tools.peers.on_tq.ran")(lambda: None)

        def operate() -> None:
            task.submit()
            for worker in workers:
                runs.wait(1, worker)

        with app.client, open(os.open(counts_path, os.O_RDWR)) as pipe:
            calls = count_calls(operate, [leader, *followers, *workers], pipe)
        follower_calls = sum(calls[node.name] for node in followers) / len(followers) if followers else 0
        return calls["client"], calls[leader.name], follower_calls, calls.get("worker", 0)


def count_calls(operate: Callable[[], None], processes: Sequence[Process], pipe: IO[str]) -> dict[str, float]:
    """Repeat an operation, and return the calls per operation by process name. This process is named ``client``."""

    def send(process: Process, signal_number: int) -> int:
        os.kill(process.pid, signal_number)
        return int(pipe.readline())

    for _ in range(WARM_UP_OPERATIONS):
        operate()
    for process in processes:
        send(process, profiled.START)
    with cProfile.Profile() as profile:
        for _ in range(OPERATIONS):
            operate()
    totals = {process.name: send(process, profiled.STOP) for process in processes}
    totals["client"] = profiled.count_calls(profile)
    return {name: total / OPERATIONS for name, total in totals.items()}
