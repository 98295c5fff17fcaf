"""Counts the function calls that one operation costs each of tq's processes.

Unlike a duration, a count depends little on the speed of the machine, so it reveals smaller changes. The
count is not exact, because timers also run code, and because slower operations share fewer messages.
"""

import cProfile
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib.metadata import version
from typing import IO

from tests.tools.peers import mark, profiled, rounds, task_path
from tests.tools.peers.common import ROOT, Runs
from tq import App
from tq.devserver.processes import TQ_COMMAND, Process, Sandbox, start_all

OPERATIONS = 1_000
WARM_UP_OPERATIONS = 100
PROFILED_COMMAND = [sys.executable, "-m", profiled.__name__]
SETTINGS = {"limits": {"disk_free_min_bytes": 0}, "storage": {"sync": "inline"}}  # Only main threads are profiled.
COLUMNS = dict.fromkeys(("Client", "Leader", "Each follower", "Worker"), ",.0f")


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
    yield from task_path.table()
    yield ""
    yield f"{round_count} rounds · tq {version('tq')} · Python {sys.version.split()[0]}"


def measure(node_count: int, *, has_worker: bool) -> tuple[float, float, float, float]:
    """Submit tasks one at a time, and return the calls per task in the order of ``COLUMNS``."""
    with Sandbox("tq-peers-") as sandbox:
        runs, counts_path = Runs(sandbox.folder), sandbox.folder / "counts"
        os.mkfifo(counts_path)
        environ = {"PEERS_PIPE": str(runs.path), "PEERS_COUNTS": str(counts_path), "PYTHONPATH": str(ROOT)}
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
        task = app.task(name="tests.tools.peers.on_tq.ran")(mark.run_task)

        def operate() -> None:
            task.submit(mark.DOCUMENT)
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
