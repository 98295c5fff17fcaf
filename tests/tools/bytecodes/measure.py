"""Runs tasks one at a time through real processes, and records what each operation costs each process.

An operation lasts until every thread of every process is idle again, so it includes the work after a response. Timers
can only add instructions, so the cheapest of enough samples does not depend on the machine. With several nodes, it
usually includes some heartbeats.
"""

import os
import select
import signal
import subprocess
import sys
import time
from array import array
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path

import attrs

from tests.integration.upgrade.released import ROOT
from tests.tools.bytecodes import probe
from tq.devserver.processes import TQ_COMMAND, Sandbox, start_all

TASKS = "tests.tools.bytecodes.tasks"
OPERATIONS = {"submission": "A submission", "start": "A submission and its start", "result": "The outcome and result"}
# A slow sync would otherwise move the later ones to a thread.
SETTINGS = {"limits": {"disk_free_min_bytes": 0}, "storage": {"sync": "inline"}}
WARM_UP_SAMPLES = 5
TIMEOUT_S = 120


@attrs.frozen
class Sample:
    """One process's part in one operation. Its counters are by module and function."""

    cpu_ns: int
    after_send: int = 0
    instructions: Counter = attrs.Factory(Counter)
    c_calls: Counter = attrs.Factory(Counter)


@attrs.define
class Observed:
    pid: int
    counts_path: Path | None
    functions: dict[int, tuple[str, str]] = attrs.Factory(dict)

    def read_cpu_ns(self):
        return time.clock_gettime_ns(~self.pid << 3 | 2)  # Linux's CPU clock of that process.

    def is_asleep(self):
        with suppress(OSError):  # A thread has just ended.
            threads = Path(f"/proc/{self.pid}/task").iterdir()
            return all((thread / "stat").read_text().rpartition(") ")[2].startswith("S") for thread in threads)
        return False

    def read(self):
        return self.read_cpu_ns(), array("q", self.counts_path.read_bytes() if self.counts_path else b"")

    def subtract(self, after, before):
        cpu_ns, new, old = after[0] - before[0], after[1], before[1]
        if self.counts_path is None:
            return Sample(cpu_ns)
        for line in Path(f"{self.counts_path}.names").read_text("utf-8").splitlines()[len(self.functions) :]:
            slot, module, function = line.split(" ", 2)
            self.functions[int(slot)] = module, function
        has_sent = new[probe.TOTAL_AT_SEND] > old[probe.TOTAL]
        sample = Sample(cpu_ns, new[probe.TOTAL] - new[probe.TOTAL_AT_SEND] if has_sent else 0)
        for slot, name in self.functions.items():
            if new[slot] != old[slot]:
                sample.instructions[name] += new[slot] - old[slot]
                sample.c_calls[name] += new[slot + 1] - old[slot + 1]
        return sample


def take_samples(source=ROOT, nodes=1, *, counting=True):
    """Yield samples of the tq in ``source`` by operation and process, forever. Counting distorts their CPU times."""
    with start_system(source, nodes, counting) as (processes, perform):
        for number in count(-WARM_UP_SAMPLES):
            if number == -2 and counting:
                for process in processes.values():
                    os.kill(process.pid, signal.SIGPROF)
            readings = {}
            for operation in OPERATIONS:
                before = read_when_idle(processes)
                perform(operation)
                after = read_when_idle(processes)
                readings |= {(operation, name): (each, after[name], before[name]) for name, each in processes.items()}
            if number >= 0:
                yield {key: process.subtract(after, before) for key, (process, after, before) in readings.items()}


def read_when_idle(processes):
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        before = [process.read_cpu_ns() for process in processes.values()]
        if all(process.is_asleep() for process in processes.values()):
            readings = {name: process.read() for name, process in processes.items()}
            if [cpu_ns for cpu_ns, _counts in readings.values()] == before:
                return readings
        os.sched_yield()
    raise TimeoutError("the processes did not become idle")


@contextmanager
def start_system(source, nodes, counting):
    """Yield the processes by name, and a function that performs an operation."""
    with Sandbox("tq-bytecodes-") as sandbox, ExitStack() as stack:
        folder = sandbox.folder
        environ = {"PYTHONPATH": os.pathsep.join([str(source), str(ROOT)]), "PIPES": str(folder)}

        def command(name, module):
            return [sys.executable, *([probe.__file__, str(folder / f"{name}.counts")] if counting else ["-m"]), module]

        def open_pipe(name):
            os.mkfifo(folder / name)
            return stack.enter_context(open(folder / name, "r+b", buffering=0))

        started, released = open_pipe("started"), open_pipe("released")
        brokers = [sandbox.broker(SETTINGS)] if nodes == 1 else sandbox.brokers(nodes, SETTINGS)
        for broker in brokers:
            broker.argv[: len(TQ_COMMAND)] = command(broker.name, "tq")
            broker.environ |= environ
        start_all(brokers)
        leader, *followers = sorted(brokers, key=lambda broker: not broker.is_leader())
        environ["TQ_BROKERS"] = leader.address
        argv = [*command("worker", "tq"), "worker", TASKS, "--queues", "default"]
        worker = sandbox.process("worker", argv, environ=environ)
        worker.start()
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        client = subprocess.Popen(command("client", TASKS), cwd=folder, env=os.environ | environ, **pipes)
        stack.enter_context(client)
        stack.callback(client.kill)

        def observe(pid, name):
            return Observed(pid, folder / f"{name}.counts" if counting else None)

        processes = {"Client": observe(client.pid, "client"), "Leader": observe(leader.pid, leader.name)}
        processes |= {f"Follower {at}": observe(each.pid, each.name) for at, each in enumerate(followers, 1)}
        processes["Worker"] = observe(worker.pid, "worker")

        def expect(pipe):
            if not select.select([pipe], [], [], TIMEOUT_S)[0] or not pipe.read(1):
                raise RuntimeError(f"an operation failed\n{worker.tail()}\n{leader.tail()}")

        def perform(operation):
            client.stdin.write(f"{operation}\n".encode())
            if operation == "result":
                read_when_idle(processes)
                released.write(b".")
            expect(client.stdout)
            if operation == "start":
                expect(started)

        yield processes, perform
