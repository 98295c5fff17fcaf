"""Two state machines that apply the same log and must agree."""

from collections.abc import Sequence
from itertools import pairwise

from tests.simulation.statemachine import indexes
from tests.simulation.statemachine.model_formats import lowest_format
from tests.support.explanations import explain
from tq.model.enums import FINAL_STATES, EventKind, Reason, State
from tq.model.task_spec import parse
from tq.statemachine import commands as c
from tq.statemachine.apply import StateMachine, encode_entry
from tq.statemachine.attempts.feature_queues import NEEDS_LIMITS
from tq.statemachine.commands import Timer
from tq.statemachine.durable import step_log, suspension_record
from tq.statemachine.results import ApplyResult
from tq.statemachine.tasks import task as t
from tq.statemachine.views import queries
from tq.statemachine.workflows import dependency_edges
from tq.store.digest import state_digest
from tq.store.memory import MemoryStore
from tq.store.tables import Table
from tq.store.txn import ReadTxn


class ReplicaPair:
    """Two state machines that apply the same log. The second is restarted occasionally."""

    def __init__(self) -> None:
        self.stores = MemoryStore(), MemoryStore()
        self.machines = [StateMachine(store.txn) for store in self.stores]
        self.index = 0
        self.created: set[bytes] = set()

    @property
    def txn(self) -> ReadTxn:
        return self.stores[0].txn

    @property
    def machine(self) -> StateMachine:
        return self.machines[0]

    def apply_at(self, now_ms: int, commands: Sequence[c.Command], *, is_restarted: bool = False) -> ApplyResult:
        self.index += 1
        data = encode_entry(now_ms, commands, lowest_format(commands))
        if is_restarted:
            self.machines[1] = StateMachine(self.stores[1].txn)
        before = self.claimable()
        one, two = [machine.apply(self.index, data) for machine in self.machines]
        assert repr(one) == repr(two), "a restarted node answers something else"
        self.created |= {id for kind, id, *_ in one.events if kind == EventKind.CREATED}
        gate_ms = queries.next_due_ms(self.txn, Timer.QUEUE_LIMIT, self.machines[0].settings)
        if gate_ms is None or gate_ms > now_ms:  # Otherwise the timer notifies the workers
            new = self.claimable() - before
            assert new <= one.ready.keys(), "who waits for work is not told of it"
        return one

    def claimable(self) -> set[tuple[int, int]]:
        machine = self.machines[0]
        # test_named_limits.py checks the notifications of gated lanes, which a shared limit may still block.
        ready = [(queue, lane) for queue, lane in machine.ready_counts if not lane & NEEDS_LIMITS]
        return {(queue, lane) for queue, lane in ready if machine.queue_capacity(queue)}

    def check(self) -> None:
        one, two = [state_digest(store.txn) for store in self.stores]
        assert one == two, "a restarted node has another state"
        ids = {id for id, _ in indexes.read_table(self.txn, Table.TASKS)}
        indexes.check(self.txn, ids, set(indexes.read_tombstones(self.txn)))
        if not queries.has_workflow_work(self.txn):
            self._check_awake()
        for id in ids:  # Queries must succeed for every task
            queries.get_task(self.txn, id, 7)
            explain(self.txn, id, self.machines[0].time_ms, None)

    def _check_awake(self) -> None:
        txn = self.txn
        for id, raw in indexes.read_table(txn, Table.TASKS):
            last = suspension_record.read(txn, id) if t.reason_of(raw) == Reason.ASLEEP else None
            states = [dependency_edges.read_state(txn, one)[0] for one in last.ids] if last is not None else []
            assert FINAL_STATES.isdisjoint(states), "it sleeps, though something has ended for which it waits"

    def check_undone(self) -> None:
        """Check the compensations of each finished task, unless another task has taken over its steps."""
        txn = self.txn
        for id, raw in indexes.read_table(txn, Table.TASKS):
            task = t.unpack(id, raw)
            header = step_log.read_header(txn, task)
            if not header.undo_count or header.has_successor:
                continue
            undos = [parse(spec).id for _row, spec in step_log.iter_undos_reversed(txn, id, header.record_count)]
            if task.state is State.COMPLETED:
                assert self.created.isdisjoint(undos), "what completed was undone"
                continue
            assert self.created.issuperset(undos), "a step was not undone"
            assert (header.is_undone, header.undos_pending_below) == (True, 0)
            for before, after in pairwise(undos):
                parents = dict(dependency_edges.read_edges(txn, after))
                # Otherwise its key resolved to another task
                if id in parents and txn.get(Table.TASKS, before) is not None:
                    assert before in parents, "an undo did not wait for the one before"
