"""Lets many tasks time out, in threads and in processes, and checks that they damage no other task.

An ordinary task runs after each task that times out, and uses the same kind of shared object. It has a single attempt,
and must complete. No subprocess of an interrupted child process may be left running.

The tasks use locks, queues, logging, subprocesses and a database pool. CI runs a short form.
"""

import argparse
import contextlib
import itertools
import signal
import sys
import time
from collections import Counter
from pathlib import Path

import attrs
import psutil

from tq import Client, Stopped, TaskInfo, WaitTimeout
from tq.devserver.processes import Process, Sandbox, interrupt_on_sigterm

ROOT = Path(__file__).resolve().parents[3]
MODULE = "tests.tools.timeouts.tasks"
TIMEOUT_S = 0.3
STALL_S = 180  # For each task. This covers a restart on a busy machine.


@attrs.frozen
class Report:
    """The results of a run. ``problems`` is empty if it passed."""

    interrupts: int
    restarts: int
    completed: int
    problems: Counter[str]


def run(sandbox: Sandbox, in_threads: int, in_processes: int) -> Report:
    """Run this many tasks that time out in each executor, and as many ordinary tasks."""
    from tests.tools.timeouts import tasks

    broker = sandbox.broker({"limits": {"disk_free_min_bytes": 0}})
    broker.start_ready()
    workers = [
        sandbox.worker(
            broker, MODULE, "--queues", queue, "--concurrency", slots, "--drain", "5s", name=queue, path=[ROOT]
        )
        for queue, slots in (("threads", "24"), ("processes", "2"))
    ]
    for worker in workers:
        worker.start()
    problems: Counter[str] = Counter()
    completed = 0
    with Client(broker.address) as client, tasks.app.use(client):
        submitted = []
        for task, count in ((tasks.in_thread, in_threads), (tasks.in_process, in_processes)):
            for kind in itertools.islice(itertools.cycle(tasks.KINDS), count):
                submitted.append((kind, "dead", task.options(timeout=TIMEOUT_S).submit(kind, None).id))
                submitted.append((kind, "completed", task.submit(kind, 3).id))
        for kind, expected, id in submitted:
            try:
                info = _wait_for_task(client, id)
            except WaitTimeout as error:
                problems[f"{client.get(id).type} with {kind} has stalled: {error}"] += 1
                break
            completed += info.state == "completed"
            outcomes = [attempt.outcome for attempt in info.history]
            # An interrupted library can raise an error of its own, which may reach the broker before the timeout.
            was_stopped = "timed_out" in outcomes or Stopped.__name__ in str(info.error)
            if info.state != expected or info.crashes or (expected == "dead" and not was_stopped):
                problems[f"{info.type} with {kind} is {info.state} after {outcomes}: {info.error}"] += 1
    problems.update(f"{process.cmdline()} is still running" for process in _wait_for_subprocesses(sandbox))
    logs = "".join(_stop(worker, problems) for worker in workers)
    return Report(logs.count("stopping handler"), logs.count("worker started") - len(workers), completed, problems)


def _wait_for_task(client: Client, id: str) -> TaskInfo:
    """Wait for as long as any task completes, because a returned task goes to the back of its queue."""
    completed = -1
    while True:
        try:
            return client.wait(id, STALL_S)
        except WaitTimeout:
            before, completed = completed, sum(task.state == "completed" for task in client.list_all())
            if completed == before:
                raise


def _stop(worker: Process, problems: Counter[str]) -> str:
    """Stop a worker, and return its log."""
    code = worker.stop(STALL_S)
    log = worker.log.read_text(errors="replace")
    # A worker that is restarting has no signal handler yet, and holds no tasks.
    is_restarting = log.rfind("worker restarting") > log.rfind("worker started")
    if code != 0 and not (is_restarting and code == -signal.SIGTERM):
        problems[f"the worker for {worker.name} exited with code {code}"] += 1
    return log


def _wait_for_subprocesses(sandbox: Sandbox) -> list[psutil.Process]:
    """Wait until the subprocesses of interrupted tasks have ended. Return those that do not."""
    until = time.monotonic() + STALL_S
    while True:
        left = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.name() == "sleep" and process.environ().get("TQ_ABANDONED_IN") == str(sandbox.folder):
                    left.append(process)
        if not left or time.monotonic() > until:
            return left
        psutil.wait_procs(left, 1)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.timeouts", description=__doc__)
    parser.add_argument("--threads", type=int, default=900, help="timeouts in threads")
    parser.add_argument("--processes", type=int, default=100, help="timeouts in processes, which each cost an import")
    options = parser.parse_args()
    interrupt_on_sigterm()
    with Sandbox("tq-timeouts-") as sandbox:
        report = run(sandbox, options.threads, options.processes)
        print(f"{report.interrupts} interrupts, {report.restarts} restarts, {report.completed} tasks completed")
        for problem, count in report.problems.items():
            print(f"{count} times: {problem}")
        if report.problems:
            print(f"The logs are in {sandbox.keep()}")
    return 1 if report.problems else 0


if __name__ == "__main__":
    sys.exit(main())
