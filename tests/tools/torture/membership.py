"""Changes the cluster's members with the documented commands, and injects faults while the commands run.

Each procedure ends with the original number of nodes, all of them voters.

A seven-node cluster does not grow and shrink. With ``--upgrade-from``, the only procedure is the rebuild until all
brokers are upgraded. Runs with ``--hosts`` or ``--fixed-members``, and the short runs in the test suite, make no
membership changes.
"""

import random
import shutil
import signal
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress

from tests.support import corruption
from tests.tools.torture.chaos import LEADER, SECONDS, Fault
from tests.tools.torture.failed import TortureFailed
from tests.tools.torture.group import DISAGREED, STOP_SECONDS_MAX, Group
from tq import Client, TqError, limits
from tq.devserver.processes import TQ_COMMAND, Broker, Process, ProcessFailed, Sandbox, pause_while_alive
from tq.store.store import STORE_FORMAT

COMMAND_SECONDS_MAX = 300.0
"""The limit for a command and its repetitions. Late in a long run, a new node copies a large state under full load."""
FAULT_PROBABILITY = 0.75
FAULT_ACTIONS = ("kill", "kill", "pause", "cut")
FAULT_DELAY_SECONDS = {"add": (0.0, 0.1, 0.5, 2.0), "remove": (0.0, 0.02, 0.1), "wait-ready": (0.5, 1.0, 2.0)}
CORRUPT_SECONDS = 10.0  # How long a corrupt node serves the workload before a backup reads all its rows.
PLAN_HEADER = "failures tolerated"  # `add` and `remove` print this just before they request the change.


class Operator:
    """Performs membership changes, and counts them by kind in ``changes``.

    ``inject`` injects a fault and returns after undoing it.
    """

    def __init__(
        self,
        sandbox: Sandbox,
        group: Group,
        inject: Callable[[Fault], None],
        changes: Counter[str],
        log: Callable[[str], None],
        seed: int,
    ) -> None:
        self._sandbox = sandbox
        self._group = group
        self._inject = inject
        self._changes = changes
        self._log = log
        self._seed = seed
        self._rng = random.Random(seed)

    def run(self) -> None:
        """Perform one procedure. Consecutive seeds take turns. Raises ``TortureFailed`` or ``ProcessFailed``."""
        if self._group.outdated:  # The other procedures would end the upgrade early.
            self._lose_disk()
            return
        procedures = [self._replace, self._corrupt, self._lose_disk, self._corrupt]
        if len(self._group.brokers) + 2 <= limits.RAFT_VOTERS_MAX:
            procedures.append(self._grow_and_shrink)
        procedures[self._seed % len(procedures)]()

    def _replace(self) -> None:
        """Add a standby, and then remove a voter. A follower is sometimes killed before its removal."""
        voters = list(self._group.brokers)
        self._add(1)
        node, role = self._choose(voters)
        if role == "follower" and self._rng.random() < 0.5:
            node.kill()
            self._group.brokers.remove(node)
            role = "dead node"
        self._remove([node])
        self._changes[f"remove {role}"] += 1

    def _grow_and_shrink(self) -> None:
        """Add two voters, and then remove any two voters with one command."""
        self._add(2)
        first, role = self._choose(self._group.brokers)
        second = self._rng.choice([node for node in self._group.brokers if node is not first and not node.is_leader()])
        self._remove([first, second])
        self._changes.update([f"remove {role}", "remove follower"])

    def _lose_disk(self) -> None:
        """Kill a node, delete its data directory, and let it rejoin."""
        node, role = self._choose(self._group.brokers)
        self._log(f"  {node.name} ({role}) loses its disk")
        node.kill()
        shutil.rmtree(node.data)
        self._rebuild(node)
        self._changes[f"rebuild {role}"] += 1

    def _corrupt(self) -> None:
        """Corrupt a node's store, try to make it the leader, check its explanation if it stops, and repair it."""
        node, _role = self._choose(self._group.brokers)
        with Client(node.address) as client:
            has_checksums = client.stats()["store"]["format"] == STORE_FORMAT
        node.stop(STOP_SECONDS_MAX)
        if not has_checksums and (compact := self._run("compact", *self._config_option(node))).exit_code:
            raise TortureFailed(f"`tq compact` failed\n{compact.tail()}")
        kind = self._rng.choices(corruption.KINDS, (6, 3, 1))[0]
        # Most of the store holds finished tasks, so the workload would rarely meet a single fault.
        count = 1 if kind == corruption.TRUNCATE else self._rng.choice((10, 100, 1_000))
        for _ in range(count):
            corruption.corrupt_randomly(node.data, kind, self._rng)
        disagreements = self._group.count_logged(DISAGREED)
        self._expose(node)
        outcome = "kept running" if node.is_ready() else "stopped"
        self._log(f"  {node.name} {outcome} after {count} faults ({kind}): {node.last_line()}")
        if not node.alive and not corruption.names_remedy(node.tail(3)):
            doctor = self._run("doctor", "--deep", *self._config_option(node), "--brokers", self._group.addresses)
            findings = doctor.log.read_text("utf-8")
            if not corruption.names_remedy(findings):
                raise TortureFailed(f"{node.name} stopped without an explanation\n{node.tail()}\n{findings}")
        repair = self._repair(node)
        shutil.rmtree(node.data / "lost-1")
        self._group.expected_disagreements += self._group.count_logged(DISAGREED) - disagreements
        self._changes[f"{repair} corrupt node that {outcome}"] += 1

    def _expose(self, node: Broker) -> None:
        """Start a corrupt node, and give it the chance to pass its damage to clients and to a backup."""
        node.start()
        with Client(self._group.addresses, timeout=CORRUPT_SECONDS) as client, suppress(TqError):
            corruption.wait_for_start(client, node, COMMAND_SECONDS_MAX)
            if node.is_ready():
                client.transfer_leadership(node.name)
        try:
            node.wait(CORRUPT_SECONDS)
        except ProcessFailed:
            self._run("backup", str(self._sandbox.folder / "backup"), "--brokers", node.address)

    def _repair(self, node: Broker) -> str:
        """Repair a node remotely if it is quarantined after a restart or has a finding, and otherwise rebuild it."""
        if not node.alive:
            node.start()
        with Client(self._group.addresses, timeout=COMMAND_SECONDS_MAX) as client:
            corruption.wait_for_start(client, node, COMMAND_SECONDS_MAX)
            is_reported = corruption.is_reported(client, node)
        if is_reported and node.alive and not node.is_ready():
            self._command("add", node.name, "--yes", targets=(LEADER, node.name))
        elif not is_reported or not self._try_repair_running(node):
            node.kill()
            self._rebuild(node)
            return "rebuild"
        self._wait_ready(node.name)
        return "repair"

    def _try_repair_running(self, node: Broker) -> bool:
        """Request the repair of a serving node, and return False if its corruption ends the process first."""
        with Client(self._group.addresses, timeout=COMMAND_SECONDS_MAX) as client:
            deadline = time.monotonic() + COMMAND_SECONDS_MAX
            while node.alive and not (node.data / "lost-1").exists():
                if time.monotonic() > deadline:
                    raise TortureFailed(f"{node.name} was not repaired\n{node.tail()}")
                with suppress(TqError):
                    client.add_node(node.name)
                with suppress(ProcessFailed):
                    node.wait(1.0)
        return node.alive

    def _rebuild(self, node: Broker) -> None:
        self._command("rebuild", *self._config_option(node), "--yes")
        node.start()
        self._wait_ready(node.name)

    def _config_option(self, node: Broker) -> tuple[str, str]:
        return "--config", str(self._sandbox.folder / f"{node.name}.toml")

    def _run(self, name: str, *arguments: str) -> Process:
        """Run a ``tq`` command once, and return its finished process."""
        command = self._sandbox.process(
            f"command-{len(self._sandbox.processes)}-{name}", [*TQ_COMMAND, name, *arguments]
        )
        command.start()
        command.wait(COMMAND_SECONDS_MAX)
        return command

    def _add(self, count: int) -> None:
        pool, members = self._group.pool, list(self._group.by_name)
        assert pool is not None
        names = self._rng.sample([name for name in pool.names if name not in members], count)
        for node in pool.create(names, members):
            node.start()
            self._group.brokers.append(node)
        self._command("add", *names, "--yes", targets=(LEADER, LEADER, names[0]))
        self._wait_ready()
        self._changes["add standby" if count == 1 else "add voter"] += count

    def _remove(self, nodes: Sequence[Broker]) -> None:
        self._command("remove", *(node.name for node in nodes), "--yes", targets=(LEADER,))
        for node in nodes:
            if node in self._group.brokers:
                self._group.brokers.remove(node)
                # A broker that a fault has just restarted has not installed its signal handler yet.
                if node.stop(STOP_SECONDS_MAX) not in (0, -signal.SIGTERM):
                    raise TortureFailed(f"{node.name} exited with status {node.exit_code}\n{node.tail()}")
        self._wait_ready()

    def _choose(self, nodes: Sequence[Broker]) -> tuple[Broker, str]:
        """Return a node and its role. Half of the time, the node is the leader."""
        leader = self._group.leader([node.name for node in nodes])
        if leader is not None and self._rng.random() < 0.5:
            return self._group.by_name[leader], "leader"
        return self._rng.choice([node for node in nodes if node.name != leader]), "follower"

    def _wait_ready(self, rebuilt: str | None = None) -> None:
        """Wait until all nodes are up to date, and check that the cluster has the expected members and voters."""
        self._command("wait-ready", targets=(LEADER, rebuilt) if rebuilt else ())
        self._group.healed()
        with Client(self._group.addresses) as client:
            plan = client.plan_nodes()
        expected = sorted(self._group.by_name)
        voters = len(expected) if len(expected) % 2 else len(expected) - 1
        if sorted(plan["members"]) != expected or len(plan["voters"]) != voters:
            raise TortureFailed(f"expected the members {expected} with {voters} voters, but the cluster reports {plan}")

    def _command(self, action: str, *arguments: str, targets: Sequence[str] = ()) -> None:
        """Run ``tq cluster ACTION`` until it succeeds. One fault usually hits one of ``targets`` meanwhile."""
        argv = [*TQ_COMMAND, "cluster", action, *arguments, "--brokers", self._group.addresses]
        command = self._sandbox.process(f"command-{len(self._sandbox.processes)}-{action}", argv)
        started = time.monotonic()
        deadline = started + COMMAND_SECONDS_MAX
        self._log(f"  tq cluster {' '.join((action, *arguments))}")
        target = self._rng.choice(targets) if targets and self._rng.random() < FAULT_PROBABILITY else None
        while True:
            command.start()
            if target is not None and self._disturb(command, action, target, deadline):
                target = None
            if command.wait(max(1.0, deadline - time.monotonic())) == 0:
                break
            if time.monotonic() > deadline or "Traceback" in command.log.read_text("utf-8", "replace"):
                raise TortureFailed(f"`tq cluster {action}` exited with status {command.exit_code}\n{command.tail()}")
            self._log(f"    repeating after: {command.last_line()}")
        self._log(f"    after {time.monotonic() - started:.1f} s: {command.last_line()}")

    def _disturb(self, command: Process, action: str, target: str, deadline: float) -> bool:
        """Inject a fault shortly after the change has begun. Return False if the command has exited by then."""
        while action != "wait-ready" and command.alive and time.monotonic() < deadline:
            if PLAN_HEADER in command.log.read_text("utf-8", "replace"):
                break
            pause_while_alive(command)
        time.sleep(self._rng.choice(FAULT_DELAY_SECONDS[action]))
        fault = self._rng.choice(FAULT_ACTIONS)
        if not command.alive:
            return False
        self._inject(Fault(0.0, target, fault, self._rng.choice(SECONDS[fault])))
        return True
