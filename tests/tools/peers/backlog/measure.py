"""Fills a backlog for each system, and times a new worker on it."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib.metadata import version
from typing import NamedTuple

import pika

from tests.tools.peers import many_submitters, rabbitmq, rounds
from tests.tools.peers.common import ROOT, Runs, tq
from tests.tools.peers.tasks import BIN, TQ_WORKER, stop
from tests.tools.peers.tuning import format_tunings, tune
from tests.tools.performance.common import describe_run_briefly
from tq.bench.submitters import Caller
from tq.devserver.processes import READY_SECONDS_MAX, Sandbox

NODES = 3
PACKAGE = "tests.tools.peers.backlog"
PIKA_MODULE = "tests.tools.peers.on_rabbitmq"


class System(NamedTuple):
    """A worker to measure.

    Attributes:
        settings: Alternative options for ``worker``. A word with ``=`` is an environment variable.
        task_count: The size of its backlog, which takes a few seconds to drain.
        queue: Its queue on RabbitMQ, or an empty string for tq.
        module: The module whose ``submit`` publishes to that queue.
    """

    name: str
    worker: Sequence[str]
    settings: Sequence[str]
    task_count: int
    queue: str = ""
    module: str = ""


TQ = System("tq, three nodes", TQ_WORKER, ("-c 4", "-c 4 --ahead 1000", "-c 2 --ahead 1000"), 30_000)
TQ_DEFAULTS = TQ._replace(name="tq with its defaults", settings=("",))
CELERY = System(
    "Celery on RabbitMQ",
    [f"{BIN}/celery", "-A", f"{PACKAGE}.on_celery", "worker", "-l", "ERROR", "--without-gossip", "--without-mingle"],
    ("-c 2 --prefetch-multiplier 128", "-c 8 --prefetch-multiplier 32", "-P solo --prefetch-multiplier 500"),
    5_000,
    "celery",
    f"{PACKAGE}.on_celery",
)
DRAMATIQ = System(
    "Dramatiq on RabbitMQ",
    [f"{BIN}/dramatiq", f"{PACKAGE}.on_dramatiq"],
    [f"dramatiq_queue_prefetch={each}" for each in ("500 -p 1 -t 4", "500 -p 2 -t 8", "2000 -p 2 -t 8")],
    15_000,
    "dramatiq",
    f"{PACKAGE}.on_dramatiq",
)
BARE_TQ = System(
    "Bare tq loop", [sys.executable, "-m", f"{PACKAGE}.on_bare_tq"], ("--claim 250", "--claim 500"), 30_000
)
BARE_RABBITMQ = System(
    "Bare RabbitMQ consumer",
    [sys.executable, "-m", PIKA_MODULE, "--batch-acks"],
    ("--prefetch 500", "--prefetch 2000"),
    30_000,
    "peers",
    PIKA_MODULE,
)
SYSTEMS = (TQ, TQ_DEFAULTS, CELERY, DRAMATIQ, BARE_TQ, BARE_RABBITMQ)
PAIRS = ((TQ, CELERY), (TQ, DRAMATIQ), (TQ_DEFAULTS, DRAMATIQ), (TQ, BARE_RABBITMQ), (BARE_TQ, BARE_RABBITMQ))


class Testbed:
    """One cluster of each broker, which all systems use in turn."""

    def __init__(self, sandbox: Sandbox) -> None:
        self._sandbox = sandbox
        self._runs = Runs(sandbox.folder)
        self._url, self._addresses = rabbitmq.start(sandbox, NODES), tq(sandbox, NODES)
        self._environ = {"PEERS_PIPE": str(self._runs.path), "PEERS_BROKER": self._url, "TQ_BROKERS": self._addresses}
        self._samples: dict[str, many_submitters.Message] = {}

    def drain(self, system: System, setting: str) -> float:
        """Return the tasks per second that a new worker runs, from its first task to its last."""
        count = fill(self._connect(system), system.task_count)
        variables = dict(word.split("=") for word in setting.split() if "=" in word)
        argv = [*system.worker, *(word for word in setting.split() if "=" not in word)]
        worker = self._sandbox.process("worker", argv, [ROOT], self._environ | variables)
        worker.start()
        self._runs.wait(1, worker)
        started_s = time.perf_counter()
        self._runs.wait(count - 1, worker)
        rate = (count - 1) / (time.perf_counter() - started_s)
        self._runs.discard_until_quiet()
        stop(worker)
        return rate

    def _connect(self, system: System) -> Sequence[Caller]:
        if not system.queue:
            return many_submitters.connect_to_tq(self._addresses)
        with pika.BlockingConnection(pika.URLParameters(self._url)) as connection:
            if system.queue not in self._samples:
                self._samples[system.queue] = self._take_sample(system, connection)
            connection.channel().queue_purge(system.queue)  # A stopped worker can leave unacknowledged messages.
        return many_submitters.connect_to_rabbitmq(self._url, self._samples[system.queue])

    def _take_sample(self, system: System, connection: pika.BlockingConnection) -> many_submitters.Message:
        """Let the system's own client declare its queue and publish one task, and return that message."""
        argv = [sys.executable, "-m", "tests.tools.peers.submitting", system.module, "0"]
        subprocess.run(argv, input=b"", env=os.environ | self._environ, cwd=ROOT, stdout=subprocess.DEVNULL, check=True)
        _method, properties, body = connection.channel().basic_get(system.queue, auto_ack=True)
        task_id = properties.correlation_id or json.loads(body).get("message_id", "")
        return many_submitters.Message(system.queue, properties, body, task_id)


def fill(callers: Sequence[Caller], task_count: int) -> int:
    """Submit about ``task_count`` tasks, close the callers, and return the exact number."""
    turns = task_count // len(callers)
    for caller in callers:
        caller.socket.settimeout(READY_SECONDS_MAX)
    for _ in range(turns):
        for caller in callers:
            caller.submit()
        for caller in callers:
            while caller.receive() is None:
                pass
    for caller in callers:
        caller.socket.close()
    return turns * len(callers)


def table(only: str, round_count: int) -> Iterator[str]:
    """Yield the result tables for the systems whose name contains ``only``."""
    systems = [system for system in SYSTEMS if only in system.name]
    with Sandbox("tq-peers-") as sandbox:
        testbed = Testbed(sandbox)
        tunings = {
            system.name: tune(system.name, system.settings, partial(testbed.drain, system))
            for system in systems
            if len(system.settings) > 1
        }

        def prepare(system: System) -> Callable[[], rounds.Figures]:
            setting = tunings[system.name].fastest if system.name in tunings else system.settings[0]
            return lambda: [testbed.drain(system, setting)]

        results = rounds.alternate({system.name: prepare(system) for system in systems}, round_count)
    yield from rounds.format_medians(results, {"Worker throughput (tasks/s)": ",.0f"})
    yield ""
    pairs = [(ours.name, theirs.name) for ours, theirs in PAIRS if ours in systems and theirs in systems]
    yield from rounds.format_ratios(results, pairs, ["Throughput"])
    yield from format_tunings(tunings)
    versions = [f"{name} {version(name)}" for name in ("celery", "dramatiq", "pika")]
    yield from describe_run_briefly(round_count, *versions, f"RabbitMQ {rabbitmq.version()}")
