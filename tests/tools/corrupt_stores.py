"""Injects random faults into the store of one of three real brokers, and checks that the cluster contains each one.

Every trial starts from the same stopped cluster. It corrupts one store, makes that node the leader, repeats the
submissions, runs the remaining tasks, and reads all results. A node that stops must explain why, itself or through
``tq doctor``.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

from tests.support import corruption, fork_server
from tq import Client, TaskSpec, TqError
from tq.bench import processes
from tq.bench.processes import TQ_COMMAND, Broker, Sandbox, pause_while_alive, start_all

SETTINGS = {
    "cluster": {"profile": "fast"},
    "leases": {"lease_ms": 5_000, "heartbeat_ms": 1_000},
    "limits": {"disk_free_min_bytes": 0},
}
TASKS, FINISHED = 300, 100
SECONDS_MAX = 60.0


class NotContained(Exception):
    """A fault affected a client or another node, or stopped its node without an explanation."""


class Cluster:
    """Three brokers, with a saved copy of their data directories."""

    def __init__(self, sandbox: Sandbox) -> None:
        self._folder = sandbox.folder
        self._nodes = sandbox.brokers(3, SETTINGS)
        rng = random.Random(0)
        payloads = [rng.randbytes(5_000 if number % 100 == 0 else 60) for number in range(TASKS)]
        self._specs = [TaskSpec("job", data, idempotency_key=str(number)) for number, data in enumerate(payloads)]
        start_all(self._nodes)
        with _connect(self._nodes) as client:
            self._payloads = {
                item.id: data for item, data in zip(client.submit_many(self._specs), payloads, strict=True)
            }
            session = client.register_worker(["job"])
            session.complete_many([(grant, grant.payload[::-1]) for grant in session.claim(FINISHED, 1)])
            session.close()
            while any(node["lag"] or node["store_format"] != 2 for node in client.cluster_status()["nodes"]):
                pause_while_alive(self._nodes[0])
        for node in sorted(self._nodes, key=Broker.is_leader):
            node.stop()
            shutil.copytree(node.data, f"{node.data}.saved", ignore=shutil.ignore_patterns("lock"))

    def run_trial(self, kind: str, rng: random.Random) -> str:
        """Inject one fault, and return its outcome. Raises NotContained or TqError."""
        for node in self._nodes:
            node.kill()
            node.log.unlink()
            shutil.rmtree(node.data)
            shutil.copytree(f"{node.data}.saved", node.data)
        damaged, *intact = nodes = rng.sample(self._nodes, 3)
        corruption.corrupt_randomly(damaged.data, kind, rng)
        damaged.start()
        start_all(intact, SECONDS_MAX)
        deadline = time.monotonic() + SECONDS_MAX
        with _connect(intact) as client:
            while damaged.alive and not damaged.is_leader():
                if time.monotonic() > deadline:
                    raise NotContained("the node neither stopped nor became the leader")
                if damaged.is_ready():
                    with suppress(TqError):
                        client.transfer_leadership(damaged.name)
                pause_while_alive(damaged)
        with _connect(nodes) as client:
            self._check_tasks(client)
        if not all(node.alive for node in intact):
            raise NotContained("an intact node stopped")
        return "no effect" if damaged.alive else self._explain_stop(damaged)

    def _check_tasks(self, client: Client) -> None:
        if [item.id for item in client.submit_many(self._specs)] != list(self._payloads):
            raise NotContained("a repeated submission created a task")
        session, deadline = client.register_worker(["job"]), time.monotonic() + SECONDS_MAX
        while (states := Counter(client.states(list(self._payloads)))) != {"completed": TASKS}:
            if None in states or time.monotonic() > deadline:
                raise NotContained(f"tasks are lost or stalled: {states}")
            grants = session.claim(100, 1)
            if any(grant.payload != self._payloads.get(grant.id) for grant in grants):
                raise NotContained("a worker received a wrong payload")
            if grants:
                session.complete_many([(grant, grant.payload[::-1]) for grant in grants])
        if any(client.get(id).result != payload[::-1] for id, payload in self._payloads.items()):
            raise NotContained("a client received a wrong result")

    def _explain_stop(self, node: Broker) -> str:
        if corruption.names_remedy(node.tail()):
            return "stopped, explained by the node"
        config = str(self._folder / f"{node.name}.toml")
        argv = [*TQ_COMMAND, "doctor", "--deep", "--config", config, "--brokers", _addresses(self._nodes)]
        if corruption.names_remedy(fork_server.run(argv, cwd=None, env=os.environ, timeout=SECONDS_MAX).stdout):
            return "stopped, explained by doctor"
        raise NotContained(f"the node stopped without an explanation\n{node.tail()}")


def _addresses(nodes: Sequence[Broker]) -> str:
    return ",".join(node.address for node in nodes)


def _connect(nodes: Sequence[Broker]) -> Client:
    return Client(_addresses(nodes), timeout=SECONDS_MAX, unreachable_timeout=SECONDS_MAX)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.corrupt_stores", description=__doc__)
    parser.add_argument("--faults", type=int, default=500, help="the number of trials")
    parser.add_argument("--seed", type=int, default=1, help="the first trial's seed")
    options = parser.parse_args()
    processes.spawn = fork_server.spawn
    processes.interrupt_on_sigterm()
    outcomes: Counter[str] = Counter()
    failures = 0
    with Sandbox("tq-corrupt-") as sandbox:
        cluster = Cluster(sandbox)
        for seed in range(options.seed, options.seed + options.faults):
            rng = random.Random(seed)
            [kind] = rng.choices(corruption.KINDS, (14, 5, 1))
            try:
                outcome = cluster.run_trial(kind, rng)
            except (NotContained, TqError) as error:
                outcome = f"FAILED, with the saved stores in {sandbox.keep()}: {error}"
                failures += 1
            print(f"seed {seed}: {kind}: {outcome}", flush=True)
            outcomes[f"{kind}: {outcome}"] += 1
    for outcome, count in sorted(outcomes.items()):
        print(f"{count:5} {outcome}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
