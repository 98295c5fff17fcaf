"""Counts the calls, functions, files and bytecode instructions of tq's own code that one plain task needs.

Tasks run one at a time on one node. Timers can only add calls, so each process's result is the shortest trace that
several tasks had. Comprehensions and lambdas count as part of the enclosing function, because Python versions differ
in whether they are calls.
"""

import json
import os
import sys
import time
from bisect import bisect
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import IO

from tests.tools.peers import profiled, rounds, traced
from tests.tools.peers.common import ROOT
from tests.tools.peers.traced import Call
from tq import App
from tq.devserver.processes import TQ_COMMAND, Process, Sandbox

TASKS = 30
WARM_UP_TASKS = 8
RUN_S = 0.06  # The worker's next claim then always reaches the broker before the outcome.
INTERVAL_S = 0.23
TIMEOUT_S = 120
SETTINGS = {"limits": {"disk_free_min_bytes": 0}, "storage": {"sync": "inline"}}
HEADINGS = ("One task on one node", "Calls", "Functions", "Files", "Bytecode instructions")

Trace = list[Call]

app = App()


@app.task(name="add")
def add(a: int, b: int) -> int:
    time.sleep(RUN_S)
    return a + b


def table() -> Iterator[str]:
    traces = {name: select_trace(traces) for name, traces in record().items()}
    traces["All"] = [call for trace in traces.values() for call in trace]
    yield from rounds.format_heading(HEADINGS)
    for name, trace in traces.items():
        yield rounds.format_row([name, *(f"{number:,}" for number in count(trace))])


def count(trace: Trace) -> tuple[int, int, int, int]:
    """Return the figures in the order of ``HEADINGS``."""
    calls = _list_functions(trace)
    return len(calls), len(set(calls)), len({file for file, _ in calls}), sum(call.instructions for call in trace)


def select_trace(traces: Sequence[Trace]) -> Trace:
    """Return the shortest trace that occurred at least twice. A single one may have lost calls to its neighbour."""
    occurrences = Counter(map(_list_functions, traces))
    repeated = [trace for trace in traces if trace and occurrences[_list_functions(trace)] > 1]
    if not repeated:
        raise RuntimeError("no two tasks made the same calls. Measure again on an idle machine")
    return min(repeated, key=len)


def record() -> dict[str, list[Trace]]:
    """Run the tasks, and return each process's trace of each task."""
    with Sandbox("tq-peers-") as sandbox:
        os.mkfifo(pipe_path := sandbox.folder / "counts")
        broker = sandbox.broker(SETTINGS)
        processes = {"Broker": broker, "Worker": sandbox.worker(broker, __name__)}
        for process in processes.values():
            process.argv[: len(TQ_COMMAND)] = [sys.executable, "-m", traced.__name__]
            process.environ |= {"PEERS_COUNTS": str(pipe_path), "PYTHONPATH": str(ROOT), "PYTHONHASHSEED": "0"}
            process.start()
            broker.wait_ready(TIMEOUT_S)
        recorder = traced.Recorder()
        client_app = App(brokers=broker.address)
        task = client_app.task(name="add")(add.function)
        with recorder.installed(), client_app.client, open(os.open(pipe_path, os.O_RDWR)) as pipe:
            task.submit(1, 2).result(timeout=TIMEOUT_S)
            for process in processes.values():
                _send(process, profiled.START, pipe)
            recorder.start()
            starts_s = []
            for _ in range(WARM_UP_TASKS + TASKS):
                starts_s.append(time.monotonic())
                task.submit(1, 2)
                time.sleep(INTERVAL_S)
            calls = {"Client": recorder.stop()}
            calls |= {name: _send(process, profiled.STOP, pipe) for name, process in processes.items()}
    return {name: _split_by_task(recorded, starts_s)[WARM_UP_TASKS:] for name, recorded in calls.items()}


def _send(process: Process, signal_number: int, pipe: IO[str]) -> list[Call]:
    os.kill(process.pid, signal_number)
    return [Call(*fields) for fields in json.loads(pipe.readline())]


def _split_by_task(calls: list[Call], starts_s: list[float]) -> list[Trace]:
    traces: list[Trace] = [[] for _ in starts_s]
    for call in calls:
        if call.cause_s >= starts_s[0]:
            traces[bisect(starts_s, call.cause_s) - 1].append(call)
    return traces


def _list_functions(trace: Trace) -> tuple[tuple[str, str], ...]:
    """Return the file and function of each call, in an order that does not depend on how threads interleave."""
    return tuple(sorted((call.file, call.function) for call in trace if not call.function.endswith(">")))
