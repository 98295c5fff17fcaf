"""Uses tq's features for an hour, with new names and regular deploys, and checks for leaks. Run it with ``make soak``.

Retention is short and limits are small, so that tables and caches fill in the first half hour. In the second half of
the run, nothing may grow. A shorter run can therefore report a cache that is still filling. No check depends on
latency, so the machine may be busy.

The test runs brokers, workers, a Celery worker, the web UI and a client, and deploys a worker every minute. It does not
cover TLS, failovers, backups, gRPC or Django. The charts and a few small caches take longer than the run to fill, so
``growth.py`` lets memory rise slightly.
"""

import argparse
import logging
import sys
import time
from pathlib import Path
from urllib.request import urlopen

import psutil

from tests.tools.soak import probe
from tests.tools.soak.growth import Sample, find_growth
from tq import Client, WaitTimeout
from tq.bench.host_info import read_cpu_seconds, read_memory_mb
from tq.devserver.ports import find_free_ports
from tq.devserver.processes import TQ_COMMAND, Broker, Process, ProcessFailed, Sandbox, interrupt_on_sigterm, start_all
from tq.limits import MIB

ROOT = Path(__file__).parents[3]
TIMEOUT_S = 300
ROUNDS_PER_MINUTE_MIN = 2  # With less work, a leak could go unnoticed.
SETTINGS = {
    "retention": {"finished_keep_ms": 120_000, "dead_keep_ms": 120_000, "tombstone_keep_ms": 120_000},
    "storage": {"log_keep_bytes": MIB},
    "limits": {"disk_free_min_bytes": 0},
}


class Installation:
    """The brokers, a worker, a Celery worker, the web UI and a client, which all run until the test ends."""

    def __init__(self, sandbox: Sandbox, nodes: int, rate: int) -> None:
        self._sandbox = sandbox
        brokers = sandbox.brokers(nodes, SETTINGS) if nodes > 1 else [sandbox.broker(SETTINGS)]
        for broker in brokers:
            broker.argv = probe.command("tq", *broker.argv[len(TQ_COMMAND) :])
            broker.environ["PYTHONPATH"] = str(ROOT)
        start_all(brokers, TIMEOUT_S)
        self._addresses = ",".join(broker.address for broker in brokers)
        web, metrics = (f"127.0.0.1:{port}" for port in find_free_ports(2))
        self._metrics = {broker.name: broker.metrics_address for broker in brokers} | {"worker": metrics}
        self._start("worker", "tq", "worker", f"{__package__}.shop", "--metrics", metrics, "--concurrency", "8")
        self._start("celery", "celery", "-A", f"{__package__}.celery_shop", "worker", "--pool", "threads")
        self._start("web", "tq", "web", "--listen", web)
        self._load = self._start("client", f"{__package__}.load", str(rate), web)
        self.processes = list(sandbox.processes)
        self._cpu_s = 0.0
        self.rounds = 0

    def _start(self, name: str, *arguments: str) -> Process:
        environ = {"TQ_BROKERS": self._addresses, "SOAK_RELEASE": name}
        process = self._sandbox.process(name, probe.command(*arguments), [ROOT], environ)
        process.start()
        return process

    def deploy(self, number: int) -> None:
        """Run tasks on a worker with new names. Then stop that worker, or kill it in every third deploy."""
        name = f"release-{number}"
        worker = self._start(name, "tq", "worker", f"{__package__}.release")
        with Client(self._addresses, timeout=TIMEOUT_S) as client:
            # The previous release's hook can be submitted after its worker has exited, and no other worker runs it.
            client.cancel_where(queue=f"release-{number - 1}")
            for type_ in (name, "lasting"):
                try:
                    client.wait(client.submit(type_, queue=type_).id, timeout=TIMEOUT_S)
                except WaitTimeout as error:
                    raise ProcessFailed(f"{name} did not run its task\n{worker.tail()}") from error
            if number % 3:
                worker.stop(TIMEOUT_S)
            worker.kill_group()
        self._sandbox.processes.remove(worker)

    def measure(self) -> Sample:
        sample = {
            (process.name, name): value for process in self.processes for name, value in self._measure(process).items()
        }
        cpu_s = sum(read_cpu_seconds(process.pid) for process in self.processes)
        rounds = self._load.log.read_text().count("finished round")
        sample["all", "cpu_ms_per_round"] = 1000 * (cpu_s - self._cpu_s) / max(1, rounds - self.rounds)
        self._cpu_s, self.rounds = cpu_s, rounds
        return sample

    def _measure(self, process: Process) -> dict[str, float]:
        if not process.alive:
            raise ProcessFailed(f"{process.name} exited with code {process.exit_code}\n{process.tail()}")
        values: dict[str, float] = {
            "memory_mb": read_memory_mb(process.pid)[0],
            "descriptors": psutil.Process(process.pid).num_fds(),
            "threads": psutil.Process(process.pid).num_threads(),
            # A broker rarely collects reference cycles, so they are leaks there.
            **probe.count_objects(self._sandbox.folder, process.pid, includes_garbage=isinstance(process, Broker)),
        }
        if address := self._metrics.get(process.name):
            with urlopen(f"http://{address}/metrics", timeout=TIMEOUT_S) as response:
                values["series"] = sum(not line.startswith(b"#") for line in response)
        if isinstance(process, Broker):
            with Client(process.address, timeout=TIMEOUT_S) as client:
                store = client.stats()["store"]
            values |= {f"rows {table}": count for table, count in store["rows"].items()}
            values["disk_mb"] = store["file_bytes"] / MIB
        return values


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.soak", description=__doc__)
    parser.add_argument("--minutes", type=int, default=60)
    parser.add_argument("--nodes", type=int, choices=(1, 3, 5, 7), default=1)
    parser.add_argument("--rate", type=int, default=10, help="plain tasks per second, in addition to the features")
    options = parser.parse_args()
    if options.minutes < 4:
        parser.error("--minutes must be at least 4, because the test compares quarters of the run")
    interrupt_on_sigterm()
    logging.getLogger("tq.client.waiting").setLevel(logging.ERROR)  # Each deploy waits for its worker to start.
    with Sandbox("tq-soak-") as sandbox:
        print(f"logs and all measurements: {sandbox.keep()}", flush=True)
        installation = Installation(sandbox, options.nodes, options.rate)
        problems = find_growth(_run(installation, options.minutes, sandbox.folder / "measurements.csv"))
    if installation.rounds < ROUNDS_PER_MINUTE_MIN * options.minutes:
        problems.append(f"only {installation.rounds} rounds finished. See client.log")
    print(*problems or ["nothing grew"], sep="\n")
    return 1 if problems else 0


def _run(installation: Installation, minutes: int, output: Path) -> list[Sample]:
    samples, started_s = [], time.monotonic()
    for minute in range(1, minutes + 1):
        installation.deploy(minute)
        time.sleep(max(0, started_s + 60 * minute - time.monotonic()))
        samples.append(sample := installation.measure())
        with output.open("a") as file:
            file.writelines(f"{minute},{process},{name},{value}\n" for (process, name), value in sample.items())
        row = {"minute": minute, "rounds": installation.rounds} | _summarize(sample)
        if minute == 1:
            print(*(f"{name:>9}" for name in row))
        print(*(f"{value:>9.6g}" for value in row.values()), flush=True)
    return samples


def _summarize(sample: Sample) -> dict[str, float]:
    """Return each process's private memory, and some totals of all processes."""
    memory = {f"{process} MB": round(value, 1) for (process, name), value in sample.items() if name == "memory_mb"}
    return memory | {
        kind: sum(value for (_process, name), value in sample.items() if name.startswith(kind))
        for kind in ("objects", "rows", "series")
    }


if __name__ == "__main__":
    sys.exit(main())
