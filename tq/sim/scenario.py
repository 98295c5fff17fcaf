"""A randomized scenario in which clients and workers use a cluster while faults are injected. One seed is one run.

Machines lose power, and processes are killed or paused. Connections between nodes are reset or partitioned, sometimes
in one direction only. Raft messages are lost, duplicated and delayed. Disks are slow, fail and fill up. Clocks drift,
and one may jump. The seed also selects the features that a run uses, and whether its members change.

At the end, the scenario clears all faults. The cluster must then finish all work and reach the same state on every
node. The run is validated by the Raft checkers, by the client and worker history, and by a replay of the log.
"""

from collections.abc import Sequence
from typing import Any, Final

import attrs

from tq import config
from tq.broker.broker import Broker
from tq.errors import NotFound, StorageFailed, from_wire
from tq.model.enums import EventKind
from tq.protocol import messages as m
from tq.sim.checkers.batches import BatchChecker
from tq.sim.checkers.groups import check_groups
from tq.sim.checkers.history import Violation, check
from tq.sim.checkers.history_records import parse
from tq.sim.checkers.hooks import HookChecker
from tq.sim.checkers.ledgers import FinalAccount, check_accounts
from tq.sim.checkers.limits import KeyLimitChecker, find_leftover_limits
from tq.sim.checkers.manifests import ManifestChecker
from tq.sim.checkers.named_limits import NamedLimitChecker
from tq.sim.checkers.permissions import check_permissions
from tq.sim.checkers.queues import QueueChecker
from tq.sim.checkers.replay import LogChecker, check_replay
from tq.sim.checkers.schedules import ScheduleChecker
from tq.sim.checkers.steps import find_orphaned_history
from tq.sim.checkers.values import ValueChecker
from tq.sim.checkers.violation import InvariantViolation
from tq.sim.checkers.waits import find_missed_wakeups
from tq.sim.cluster import SimCluster
from tq.sim.faults import FaultInjector
from tq.sim.host import Host
from tq.sim.random import SeededRandom
from tq.sim.workload.account_worker import AccountWorker, FallbackAccountWorker
from tq.sim.workload.accounts import AccountOperator, SignalSender, count_incomplete, read_accounts
from tq.sim.workload.actor import Actor
from tq.sim.workload.api_keys import READ_ONLY_CLIENT, REVOKED_CLIENT, KeyAdmin, RestrictedClient
from tq.sim.workload.batches import BATCH_SIZE, HOOK, ITEM_TYPE, BatchWorker, ItemSubmitter
from tq.sim.workload.event_listener import EventListener
from tq.sim.workload.housekeeping import Housekeeper
from tq.sim.workload.membership import MembershipChanger
from tq.sim.workload.named_limits import LIMITS, LimitedSubmitter, LimitedWorker
from tq.sim.workload.named_limits import TYPE as LIMITED_TYPE
from tq.sim.workload.promises import PromiseCompleter
from tq.sim.workload.queue_settings import QueueOperator
from tq.sim.workload.run_again import Rerunner
from tq.sim.workload.schedules import PERIOD_MS, TASK, ScheduleAdmin
from tq.sim.workload.shared import UNFINISHED_STATES, WAIT_MS_MAX, AnyNode, Workload, submission_row
from tq.sim.workload.submitter import Submitter
from tq.sim.workload.values import ValueReader, ValueWriter
from tq.sim.workload.worker import Worker
from tq.statemachine.commands import Timer
from tq.statemachine.tasks import tombstones
from tq.statemachine.views import queries
from tq.store import keys
from tq.store.digest import state_digest
from tq.store.tables import Table
from tq.store.txn import ReadTxn

SCENARIO_MS = 8_000
DRAIN_MS = 120_000
UNDO_SOON_MS = 60_000  # The drain waits for compensations due within this time. Others are due in a day.
SCHEDULE_ACTOR = "beat"  # The name under which the history records the periodic tasks
ROUNDS_PER_PHASE = 40  # The average length of a busy or calm phase, in rounds of the main loop
ROUNDS_PER_FAULT = 6  # The average interval between cluster faults
ROUNDS_PER_DISRUPTION = 15  # The average interval between faults on client connections
VIOLATIONS_SHOWN_MAX = 20
LOG_SHOWN_MAX = 30


class Scenario:
    """The run for one seed, from empty disks to the final checks."""

    def __init__(self, seed: int, duration_ms: int = SCENARIO_MS, size: int = 3) -> None:
        """Create the cluster, the fault injector, the checkers and the simulated clients.

        Faults last for ``duration_ms``.

        The seed also selects the features to exercise. One seed in five changes the cluster's membership, and one in
        three ends with retention.
        """
        self.seed = seed
        self.duration_ms = duration_ms
        self.random = SeededRandom(seed)
        # Injected disk faults may stop a node with ``StorageFailed``. Any other error fails the run.
        self.cluster = SimCluster(seed, size, expected=(StorageFailed,))
        self.faults = FaultInjector(self.cluster, self.random.fork())
        self.workload = Workload(AnyNode(self.cluster), self.random.fork(), has_timeouts=self.random.below(2) == 0)
        self.purged_count = 0
        self.accounts: list[FinalAccount] = []
        self.queues = QueueChecker()
        self.limits = KeyLimitChecker()
        self.named_limits = NamedLimitChecker(LIMITS)
        self.manifests = ManifestChecker(LIMITED_TYPE)
        self.batches = BatchChecker(BATCH_SIZE)
        self.hooks = HookChecker(ITEM_TYPE, HOOK.type)
        self.values = ValueChecker()
        self.schedules = ScheduleChecker(SCHEDULE_ACTOR, PERIOD_MS, self._record_scheduled_task)
        self.cluster.on_broker = self._watch
        self.listener = EventListener(self.workload, "l1")
        self.actors = self._create_actors()
        self.membership_changer = (
            MembershipChanger(self.workload, "g1", self.cluster) if seed % 5 == 3 and size > 1 else None
        )
        if self.membership_changer is not None:
            self.actors.append(self.membership_changer)

    def _create_actors(self) -> list[Actor]:
        """Create the simulated clients and workers for the features that the seed selects.

        One seed in two runs durable tasks that receive signals, and the others use named limits. One seed in eight
        has fallback workers. Even seeds use stored
        values. Odd seeds use batches and completion hooks.
        """
        seed, workload = self.seed, self.workload
        actors: list[Actor] = [
            *[Submitter(workload, f"c{number}") for number in range(3)],
            *[Worker(workload, f"w{number}", 1 + 3 * number) for number in range(3)],
            self.listener,
            QueueOperator(workload, "o1"),
        ]
        # Even seeds also use API keys, dependencies, groups and a schedule.
        if seed % 2 == 0:
            workload.uses_advanced_features = True
            actors += [
                ScheduleAdmin(workload, SCHEDULE_ACTOR),
                PromiseCompleter(workload, "a1"),
                KeyAdmin(workload, "k1"),
                RestrictedClient(workload, REVOKED_CLIENT),
                RestrictedClient(workload, READ_ONLY_CLIENT),
                Rerunner(workload, "r1"),
                ValueReader(workload, "v1"),
                ValueWriter(workload, "v2"),
            ]
        else:
            actors += [
                ItemSubmitter(workload, "i1", may_purge=seed % 3 != 1),  # See the housekeeper below.
                *[BatchWorker(workload, f"b{number}") for number in range(2)],
            ]
        if seed % 4 in (1, 2):
            actors += [
                *[SignalSender(workload, f"s{number}") for number in range(2)],
                *[AccountWorker(workload, f"d{number}") for number in range(2)],
                AccountOperator(workload, "o2"),
                *[FallbackAccountWorker(workload, f"f{number}") for number in range(2 if seed % 8 == 6 else 0)],
            ]
        else:
            actors += [
                LimitedSubmitter(workload, "m1"),
                *[LimitedWorker(workload, f"n{number}") for number in range(2)],
            ]
        if seed % 3 == 2:  # Its purges leave tombstones that would outlast the retention phase of other seeds.
            actors.append(Housekeeper(workload, "h1"))
        return actors

    def _watch(self, _host: Host, broker: Broker) -> None:
        self.workload.event_log.watch(broker)
        self.queues.watch(broker)
        self.limits.watch(broker)
        self.schedules.watch(broker)

    def _record_scheduled_task(self, id: bytes) -> None:
        """Record a scheduled task as a submission. The checker would otherwise find no client that submitted it."""
        row = submission_row(TASK._replace(id=id), "", is_order_exempt=True)
        self.workload.recorder.call(SCHEDULE_ACTOR, "submit", tasks=[row])
        self.workload.ids.append(id)

    # ---- the run ----

    def play(self) -> None:
        """Run the workload with random faults, then clear the faults and let all tasks finish.

        Raises ``AssertionError`` if a guarantee is violated.
        """
        cluster, random = self.cluster, self.random
        cluster.start_all()
        while cluster.now_ms < self.duration_ms:
            if random.below(ROUNDS_PER_PHASE) == 0:
                self.workload.is_calm = not self.workload.is_calm  # Few tasks are submitted in a calm phase.
            for actor in self.actors:
                actor.step()
            cluster.run(1 + random.below(50))
            if random.below(ROUNDS_PER_FAULT) == 0:
                self.faults.inject()
            if random.below(ROUNDS_PER_DISRUPTION) == 0:
                self.actors[random.below(len(self.actors))].disrupt_connection()
        self._drain()
        if self.seed % 3 == 1:
            self.purged_count = purge_under_faults(cluster, self.faults, random, self.workload.ids)
            self._compare_nodes()

    def _drain(self) -> None:
        """Finish the simulation: clear all faults, run until all tasks have finished, and record their final states.

        Raises ``InvariantViolation`` if tasks or requests remain unfinished after ``DRAIN_MS``. At the end, all nodes
        must have identical state.
        """
        cluster = self.cluster
        self._check_missed_wakeups()
        cluster.heal()
        self.workload.is_draining = True
        if self.membership_changer is not None:
            self._finish_membership_changes(self.membership_changer)
        cluster.elect()
        end_ms = cluster.now_ms + DRAIN_MS
        # When the work is done, keep running until the first 100 ms of a simulated second. This usually gives the
        # simulated clients and workers some extra time on an idle cluster.
        while self._count_unfinished() or cluster.now_ms % 1_000 > 100:
            if self.random.below(20) == 0:
                self._check_missed_wakeups()
            if cluster.now_ms > end_ms:
                raise InvariantViolation(
                    f"{self._count_unfinished()} tasks or requests did not finish after all faults were cleared"
                )
            for actor in self.actors:
                actor.step()
            cluster.run(20)
        cluster.settle()
        cluster.run_until(
            lambda: not self._pending_requests(), WAIT_MS_MAX + 2_000, "responses to all pending requests"
        )
        self._compare_nodes()
        self._read_final_states()
        broker = cluster.broker(cluster.elect())
        self.accounts = read_accounts(broker.txn, self.workload.accounts)

    def _finish_membership_changes(self, changer: MembershipChanger) -> None:
        end_ms = self.cluster.now_ms + DRAIN_MS
        while not changer.has_converged:
            if self.cluster.now_ms > end_ms:
                raise InvariantViolation(f"the membership did not converge to {changer.target_members}")
            changer.step()
            self.cluster.run(20)

    def _check_missed_wakeups(self) -> None:
        for host in self.cluster.hosts.values():
            violations = [] if host.broker is None else find_missed_wakeups(host.broker.txn)
            if violations:
                raise InvariantViolation("\n".join(violations))

    def _count_unfinished(self) -> int:
        """Count the work that must finish before the simulation may end.

        The count includes unfinished tasks, accounts that need a retry, the clients' unconfirmed requests, and one more
        if a compensation or a hook is due soon.
        """
        leader = self.cluster.leader()
        # The tasks cannot be counted without a leader. A nonzero result keeps the simulation running.
        if leader is None:
            return 1
        txn = self.cluster.broker(leader).txn
        counts = queries.count_tasks(txn)
        unconfirmed = sum(actor.unconfirmed_count for actor in self.actors)
        unconfirmed += count_incomplete(txn, self.workload.accounts)
        soon_ms = queries.log_time_ms(txn) + UNDO_SOON_MS
        is_due = any(txn.first(Table.TIMERS, *keys.timers_until(kind, soon_ms)) for kind in (Timer.UNDO, Timer.HOOK))
        return sum(counts[state] for state in UNFINISHED_STATES) + unconfirmed + is_due

    def _pending_requests(self) -> list[m.Message]:
        """Return the requests that have no response yet, ignoring clients that have stopped reading."""
        clients = [client for host in self.cluster.hosts.values() for client in host.clients if client.is_reading]
        return [message for client in clients for message in client.pending_requests.values()]

    def _compare_nodes(self) -> None:
        """Check that every node's state is internally consistent and identical to that of the other nodes."""
        for host in self.cluster.hosts.values():
            assert host.broker is not None
            violations = [
                *check_groups(host.broker.txn),
                *find_leftover_limits(host.broker.txn),
                *find_orphaned_history(host.broker.txn),
            ]
            assert not violations, violations
            if disagreements := host.broker.remote_nodes.comparison.disagreements:
                raise InvariantViolation(f"{host.name} disagrees with other nodes about log entries: {disagreements}")
            # This raises if another node has reported a different hash of its state at the same log index.
            self.cluster.effects.compare(host.process_name, host.broker.applied_index, state_digest(host.broker.txn))

    def _read_final_states(self) -> None:
        """Fetch each task's final state, and add it to the history that is checked afterwards.

        Every node must report the same states, so a follower is asked instead of the leader. Tasks that no longer exist
        are skipped.
        """
        cluster = self.cluster
        client = cluster.hosts[cluster.followers()[0]].connect()
        # The handshake has the lowest and highest protocol version, and the client's name.
        client.ask(m.Hello, 1, 1, "the end")
        cluster.run_until(lambda: bool(client.answers), 5_000, "the handshake response")
        client.answers.clear()
        requests = {client.ask(m.GetTask, id): id for id in self.workload.ids}
        cluster.run_until(lambda: len(client.answers) == len(requests), 5_000, "the final state of every task")
        for rid, id in requests.items():
            reply: Any = client.answers[rid]
            if isinstance(reply, m.ErrorReply):
                assert isinstance(from_wire(reply.error), NotFound)
            else:
                self.workload.recorder.final(id, reply.task)

    # ---- final checks ----

    def find_violations(self) -> list[Violation]:
        """Check the recorded history and the committed log, and return all violations."""
        history = parse([self.workload.recorder.lines])
        committed = self.cluster.committed.entries
        entries = [committed[index] for index in sorted(committed)]
        # The log is replayed with the nodes' settings, which any node can supply.
        host = next(iter(self.cluster.hosts.values()))
        settings = host.broker.replica.applier.machine.settings  # type: ignore[union-attr]
        checkers: list[LogChecker] = [self.named_limits, self.manifests, self.batches, self.hooks, self.values]
        return [
            # ``drained`` tells the checker that the run has ended, so every task must have finished.
            *check(history, drained=True),
            *check_accounts(
                self.workload.accounts,
                self.accounts,
                cancelled_ids=self.workload.event_log.task_ids(EventKind.CANCELLING),
            ),
            *check_permissions(entries),
            *check_replay(entries, settings, history.reads, self.cluster.effects.digests, checkers),
            *self.hooks.check_counts(),
            *self.values.check_reads(self.workload.value_reads),
            *self.named_limits.check_granted(self.workload.granted_steps),
        ]


def play(seed: int, duration_ms: int = SCENARIO_MS, size: int = 3) -> Scenario:
    """Run and check the scenario for ``seed``. Any exception gets notes with the seed and the most recent faults.

    Raises ``AssertionError`` if a guarantee is violated. Other exceptions are bugs in the broker or the simulator.
    """
    scenario = Scenario(seed, duration_ms, size)
    try:
        scenario.play()
        violations = scenario.find_violations()
        if violations:
            raise InvariantViolation("\n".join(map(str, violations[:VIOLATIONS_SHOWN_MAX])))
    except BaseException as error:
        error.add_note(f"seed {seed}: the run stopped at {scenario.cluster.now_ms} ms, after these faults:")
        error.add_note("\n".join(scenario.faults.log[-LOG_SHOWN_MAX:]))
        raise
    return scenario


# ---- Retention ----
# The last phase of a scenario, in which retention purges the finished tasks while faults continue.
#
# It follows the other phases, because the history checker must be able to read the final state of every task.

WINDOW_MS: Final = 4_000
ROUNDS: Final = 30
FINISH_MS: Final = 120_000  # Log time can stand still for a while after a clock has jumped.
RETENTIONS: Final = (
    config.RetentionSection(finished_keep_bytes=5_000, tombstone_keep_ms=WINDOW_MS),
    config.RetentionSection(finished_keep_tasks=5, tombstone_keep_ms=WINDOW_MS),
    config.RetentionSection(finished_keep_ms=0, dead_keep_ms=0, finished_keep_bytes=1, tombstone_keep_ms=WINDOW_MS),
)


def purge_under_faults(cluster: SimCluster, faults: FaultInjector, random: SeededRandom, ids: Sequence[bytes]) -> int:
    """Restart an idle cluster with a short retention, and run until all tombstones have expired.

    Return how many of ``ids`` were purged. Raises ``InvariantViolation`` if a node forgets one of them, or its state or
    queue, within the deduplication window.
    """
    broker = cluster.broker(cluster.elect())
    txn = broker.txn
    expected = {id: known for id in ids if (known := _read_task(txn, id)) is not None}
    window_end_ms = queries.log_time_ms(txn) + WINDOW_MS
    retention = RETENTIONS[random.below(len(RETENTIONS))]
    for name, host in cluster.hosts.items():
        host.config = attrs.evolve(host.config, retention=retention)
        cluster.kill(name)
    cluster.start_all()
    for round_ in range(ROUNDS + 1):
        if round_ == ROUNDS:
            cluster.heal()
            cluster.elect()
            cluster.settle()
        elif random.below(ROUNDS_PER_FAULT) == 0:
            faults.inject()
        cluster.run(1 + random.below(100))
        for host in cluster.live():
            # A restarted node may not have applied the whole log yet, and so may not know the newest tasks.
            if host.broker is not None and host.broker.replica.machine.settings.tombstone_keep_ms == WINDOW_MS:
                _check_purged(host.name, host.broker.txn, expected, window_end_ms)

    def is_done() -> bool:
        leader = cluster.leader()
        if leader is None:
            return False
        txn, machine = cluster.broker(leader).txn, cluster.broker(leader).replica.machine
        size = keys.unpack_u64(txn.get(Table.COUNTS, keys.COUNT_FINISHED_BYTES))
        due_ms = queries.next_due_ms(txn, Timer.RETENTION, machine.settings)
        return (
            machine.settings.tombstone_keep_ms == WINDOW_MS
            and size <= machine.settings.finished_keep_bytes == retention.finished_keep_bytes
            and (due_ms is None or due_ms > machine.time_ms + WINDOW_MS)
            and not txn.count(Table.TOMBSTONES)
        )

    cluster.run_until(is_done, FINISH_MS, "retention and the expiry of all tombstones")
    cluster.settle()
    txn = cluster.broker(cluster.elect()).txn
    return sum([_read_task(txn, id) is None for id in expected])


def _read_task(txn: ReadTxn, id: bytes) -> tuple[str, list[str]] | None:
    """Return the state and queues of a stored or purged task, or None if it is unknown."""
    state = queries.state_of(txn, id)
    if state is not None:
        return state, list(queries.queues_of(txn, id) or ())
    tombstone = tombstones.find(txn, id)
    return None if tombstone is None else (tombstone.state.name.lower(), list(tombstones.queues_of(txn, id) or ()))


def _check_purged(node: str, txn: ReadTxn, expected: dict[bytes, tuple[str, list[str]]], until_ms: int) -> None:
    may_forget = queries.log_time_ms(txn) >= until_ms
    for id, known in expected.items():
        actual = _read_task(txn, id)
        if actual != known and not (actual is None and may_forget):
            raise InvariantViolation(f"{node} has {actual} for task {id.hex()} during retention, but it was {known}")
