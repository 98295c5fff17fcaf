"""Injects random faults into the store of one of three real brokers, and checks that the cluster contains each one.

Every trial starts from the same stopped cluster. It corrupts the store of a stopped or running node, which is the
leader or a follower. It then repeats the submissions, runs the remaining tasks, and reads all results through that
node. Finally, it looks for the damage with a backup, and repairs the node. A node that stops must explain why, itself
or through ``tq doctor``.

A page that reverts to older contents has valid checksums. Harm from such a fault is counted, but does not fail the run.
"""

import argparse
import os
import random
import shutil
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from tests.support import corruption, fork_server
from tq import Client, TaskSpec, TqError
from tq.devserver import processes
from tq.devserver.processes import TQ_COMMAND, Broker, ProcessFailed, Sandbox, pause_while_alive, start_all

SETTINGS = {
    "cluster": {"profile": "fast"},
    "leases": {"lease_ms": 5_000, "heartbeat_ms": 1_000},
    "limits": {"disk_free_min_bytes": 0},
}
TASKS, FINISHED = 300, 100
SECONDS_MAX = 60.0
STALL_SECONDS = 20.0
WEIGHTS = dict(zip((*corruption.KINDS, *corruption.REVERSIONS), (5, 2, 1, 3, 5), strict=True))


class NotContained(Exception):
    """A fault affected another node, stopped its node without an explanation, or could not be repaired."""


class Harm(Exception):
    """A fault affected a client or a worker."""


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
            self._finished: set[str] = set()
            for _ in range(5):  # The store reuses pages only after several commits.
                self._run_tasks(session, FINISHED // 10, self._finished)
                self._wait_for_checkpoints(client)
            for node in self._nodes:
                node.pause()
                shutil.copytree(node.data / "store", f"{node.data}.older/store")
                node.resume()
            self._run_tasks(session, FINISHED // 2, self._finished)
            session.close()
            self._wait_for_checkpoints(client)
        for node in sorted(self._nodes, key=Broker.is_leader):
            node.stop()
            shutil.copytree(node.data, f"{node.data}.saved", ignore=shutil.ignore_patterns("lock"))

    def run_trial(self, kind: str, rng: random.Random, *, is_running: bool, is_leader: bool) -> tuple[str | None, str]:
        """Inject one fault, and return any harm and the node's outcome. Raises NotContained."""
        for node in self._nodes:
            node.kill()
            node.log.unlink(missing_ok=True)
            shutil.rmtree(node.data)
            shutil.copytree(f"{node.data}.saved", node.data)
        damaged, *intact = rng.sample(self._nodes, 3)
        if not is_running:
            _inject(damaged, kind, rng)
        damaged.start()
        start_all(intact, SECONDS_MAX)
        with _connect(intact) as client:
            corruption.wait_for_start(client, damaged, SECONDS_MAX)
            _elect(client, damaged if is_leader else intact[0])
            if is_running:
                self._wait_for_checkpoints(client)
                damaged.pause()
                _inject(damaged, kind, rng)
                damaged.resume()
            harm = self._find_harm(damaged, set(self._finished))
            outcome = self._repair(client, damaged)
        if not all(node.alive for node in intact):
            raise NotContained("an intact node stopped")
        if (damaged.data / "lost-1").exists() and (remaining := self._find_harm(damaged, set(self._finished))):
            raise NotContained(f"after the repair, {remaining}")
        return harm, outcome

    def _wait_for_checkpoints(self, client: Client) -> None:
        while any(
            not node["reachable"] or node["lag"] or node["checkpointed"] < node["applied"] or node["store_format"] != 2
            for node in client.cluster_status()["nodes"]
        ):
            pause_while_alive(self._nodes[0])

    def _find_harm(self, node: Broker, finished: set[str]) -> str | None:
        """Use the cluster through ``node`` for as long as it serves, and describe the first wrong response."""
        try:
            with _connect([node, *self._nodes]) as client:
                client._core.may_move = False
                self._check_tasks(client, finished)
        except Harm as harm:
            return str(harm)
        except TqError as error:
            return f"a request failed with {error.code}"
        return None

    def _check_tasks(self, client: Client, finished: set[str]) -> None:
        if [item.id for item in client.submit_many(self._specs)] != list(self._payloads):
            raise Harm("a repeated submission created a task")
        session, deadline = client.register_worker(["job"]), time.monotonic() + STALL_SECONDS
        while self._run_tasks(session, 100, finished) or set(client.states(list(self._payloads))) != {"completed"}:
            if time.monotonic() > deadline:
                raise Harm("a task appeared lost or unfinished")
        if any(client.get(id).result != payload[::-1] for id, payload in self._payloads.items()):
            raise Harm("a client received a wrong or missing result")

    def _run_tasks(self, session: Any, count: int, finished: set[str]) -> int:
        """Run up to ``count`` tasks, add those whose result was accepted to ``finished``, and return how many ran."""
        grants = session.claim(count, 0.2)
        if any(grant.payload != self._payloads.get(grant.id) for grant in grants):
            raise Harm("a worker received a wrong payload")
        if repeated := sum(grant.id in finished for grant in grants):
            raise Harm(f"{repeated} completed tasks ran again")
        if grants:
            outcomes = session.complete_many([(grant, grant.payload[::-1]) for grant in grants])
            finished.update(
                grant.id for grant, outcome in zip(grants, outcomes, strict=True) if not isinstance(outcome, TqError)
            )
        return len(grants)

    def _repair(self, client: Client, node: Broker) -> str:
        """Look for the damage, repair the node if any is found, and describe what happened."""
        if node.is_ready():
            self._run("backup", str(self._folder / "backup"), "--brokers", _addresses([node, *self._nodes]))
        corruption.wait_for_start(client, node, SECONDS_MAX)
        if not node.alive:
            outcome = self._explain_stop(node)
            node.start()
            corruption.wait_for_start(client, node, SECONDS_MAX)
        elif corruption.is_reported(client, node):
            outcome = "found by the backup" if node.is_ready() else "found at startup"
        else:
            return "not detected"
        options = "--yes", "--brokers", _addresses(self._nodes)
        if corruption.is_reported(client, node):
            self._run("cluster", "add", node.name, *options)
            return f"{outcome}, repaired remotely"
        node.kill()
        self._run("cluster", "rebuild", "--config", str(self._folder / f"{node.name}.toml"), *options)
        node.start_ready(SECONDS_MAX)
        return f"{outcome}, rebuilt"

    def _run(self, *arguments: str) -> None:
        result = fork_server.run([*TQ_COMMAND, *arguments], cwd=None, env=os.environ, timeout=SECONDS_MAX)
        if result.returncode:
            raise NotContained(f"`tq {' '.join(arguments)}` failed: {result.stderr}")

    def _explain_stop(self, node: Broker) -> str:
        if corruption.names_remedy(node.tail()):
            return "stopped, explained by the node"
        config = str(self._folder / f"{node.name}.toml")
        argv = [*TQ_COMMAND, "doctor", "--deep", "--config", config, "--brokers", _addresses(self._nodes)]
        if corruption.names_remedy(fork_server.run(argv, cwd=None, env=os.environ, timeout=SECONDS_MAX).stdout):
            return "stopped, explained by doctor"
        raise NotContained(f"the node stopped without an explanation\n{node.tail()}")


def _inject(node: Broker, kind: str, rng: random.Random) -> None:
    if kind in corruption.REVERSIONS:
        corruption.revert_page(node.data, Path(f"{node.data}.older"), kind, rng)
    else:
        corruption.corrupt_randomly(node.data, kind, rng)


def _elect(client: Client, node: Broker) -> None:
    deadline = time.monotonic() + SECONDS_MAX
    while node.is_ready() and not node.is_leader():
        if time.monotonic() > deadline:
            raise NotContained("the node neither stopped nor became the leader")
        with suppress(TqError):
            client.transfer_leadership(node.name)
        pause_while_alive(node)


def _addresses(nodes: Sequence[Broker]) -> str:
    return ",".join(node.address for node in dict.fromkeys(nodes))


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
            [kind] = rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
            is_running, is_leader = rng.random() < 0.5, rng.random() < 0.5
            target = f"{'running' if is_running else 'stopped'} {'leader' if is_leader else 'follower'}"
            try:
                harm, outcome = cluster.run_trial(kind, rng, is_running=is_running, is_leader=is_leader)
                if harm is not None:
                    outcome = f"HARM ({harm}), {outcome}"
                    failures += kind not in corruption.REVERSIONS
            except (NotContained, ProcessFailed, TqError) as error:
                outcome = f"FAILED, with the saved stores in {sandbox.keep()}: {error}"
                failures += 1
            print(f"seed {seed}: {kind} on a {target}: {outcome}", flush=True)
            outcomes[f"{kind}: {outcome}"] += 1
    for outcome, count in sorted(outcomes.items()):
        print(f"{count:5} {outcome}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
