"""Restores the rows through which dependents, suspended tasks and completion hooks learn that they can start."""

from itertools import count

from tq import limits
from tq.model import cbor
from tq.model.enums import FINAL_STATES, STATE_NAMES, Reason, State
from tq.model.task_spec import ON_DONE
from tq.statemachine.commands import Timer
from tq.statemachine.durable import mailbox, suspension_record
from tq.statemachine.hooks.hook_index import HookIndex
from tq.statemachine.queues.interning import find_name
from tq.statemachine.salvage.rows import Losses, add_if_missing, read_suffixes, read_tasks, replace_timers
from tq.statemachine.table_scan import scan
from tq.statemachine.tasks import task as t
from tq.statemachine.tasks.task import read_task
from tq.statemachine.tasks.transitions import PARENT_ENDED
from tq.statemachine.views import queries
from tq.statemachine.workflows import inputs
from tq.statemachine.workflows.dependencies import NO_TIMES
from tq.statemachine.workflows.dependency_edges import has_open_dependencies, read_state, unresolved_edges
from tq.statemachine.workflows.edge_rows import Edges, read_edges
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import Txn


def rebuild(txn: Txn, losses: Losses) -> None:
    """Repair every wait, or record its task as incomplete."""
    notified = {cbor.loads(raw)[1] for _, raw in scan(txn, Table.KEYS, keys.PROPAGATION_PREFIX)}
    may_be_retrying = queries.has_workflow_work(txn)
    # No log entry has the index 0, so these positions are unused.
    free_keys = (keys.propagation(keys.POSITION.pack(0, ordinal)) for ordinal in count())
    for task in read_tasks(txn):
        _recount_signals(txn, task, losses)
        if task.flags & t.HAS_PARENTS and txn.get(Table.KEYS, keys.parents(task.id)) is None:
            _clear_dependencies(txn, task, losses)
        if task.state in FINAL_STATES or not task.flags & t.HAS_PARENTS or task.id in losses.incomplete:
            continue
        _check_inputs(txn, task, losses)
        for parent, _condition in _restore_edges(txn, task, losses):
            state, reason = read_state(txn, parent)
            if parent in notified or (state is State.SKIPPED and may_be_retrying):
                continue
            if state is None or reason == Reason.REPLACED:
                losses.incomplete[task.id] = "dependencies"
            elif state in FINAL_STATES:
                until = keys.POSITION.pack(task.ready_index, task.ready_ordinal + 1)
                txn.put(Table.KEYS, next(free_keys), cbor.dumps([PARENT_ENDED, parent, int(state), int(reason), until]))
    _restore_hooks(txn, losses)


def _clear_dependencies(txn: Txn, task: t.Task, losses: Losses) -> None:
    """Replace a lost dependency record with an empty one, because a retry reads it."""
    txn.put(Table.KEYS, keys.parents(task.id), NO_TIMES)
    if task.state in FINAL_STATES and task.state is not State.COMPLETED and has_open_dependencies(txn, task):
        task.ready_index = 0  # A parent's retry restores only a task whose position is unchanged.
        txn.put(Table.TASKS, task.id, task.pack())
        losses.incomplete[task.id] = "dependencies"


def _restore_edges(txn: Txn, task: t.Task, losses: Losses) -> list[tuple[bytes, int]]:
    """Return a task's unresolved edges. If any of them is lost, the task waits for all its edges again."""
    if task.state is not State.WAITING or not task.waits_left or task.reason not in (Reason.NONE, Reason.ASLEEP):
        return []
    edges: Edges = ()
    if suspension_record.is_suspended(task):
        if (suspension := suspension_record.read(txn, task.id)) is not None:
            edges = tuple((id, ON_DONE) for id in suspension.ids)
        else:  # The task wakes up, and its replay reports the wait again.
            txn.delete(Table.TIMERS, keys.timer(Timer.WAKE, task.due_ms, task.id))
            task.due_ms = queries.log_time_ms(txn)
    elif len(unresolved_edges(txn, task)) < task.waits_left:
        if (delegated := inputs.read_delegate(txn, task.id)) is not None:
            edges = ((delegated[0], ON_DONE),)
        elif has_open_dependencies(txn, task):
            edges = read_edges(txn, task.id)
        task.waits_left = len(edges)
        if not edges:
            losses.incomplete[task.id] = "dependencies"
    position = keys.POSITION.pack(task.ready_index, task.ready_ordinal)
    txn.put_many(Table.KEYS, [(keys.child(parent, PARENT_ENDED, position, task.id, on), b"") for parent, on in edges])
    txn.put(Table.TASKS, task.id, task.pack())
    return unresolved_edges(txn, task)


def _check_inputs(txn: Txn, task: t.Task, losses: Losses) -> None:
    """Retain a task's inputs, and detect a lost list of inputs, without which it would get the wrong arguments."""
    needed = dict([*inputs.read_inputs(txn, task.id), *inputs.next_attempt_inputs(txn, task)])
    for parent in needed:
        add_if_missing(txn, Table.KEYS, keys.input_consumer(parent, task.id))
    for parent, _condition in read_edges(txn, task.id):
        if parent not in needed and txn.delete(Table.KEYS, keys.input_consumer(parent, task.id)):
            losses.incomplete[task.id] = "inputs"


def _recount_signals(txn: Txn, task: t.Task, losses: Losses) -> None:
    stored = mailbox.read_summary(txn, task.id)
    messages = [mailbox.Message(*cbor.loads(raw)) for _, raw in scan(txn, Table.KEYS, keys.signals(task.id))]
    if len(messages) < stored.unread:
        losses.affected[task.id] = "unread signal"
    if len(messages) != stored.unread:
        last_number = max([stored.last_number, *(message.number for message in messages)])
        summary = mailbox.Summary(last_number, len(messages), sum(message.size_bytes for message in messages))
        txn.put(Table.KEYS, keys.mailbox(task.id), cbor.dumps(list(summary)))


def _restore_hooks(txn: Txn, losses: Losses) -> None:
    """Give each triggered hook its row and its timer. A lost row is derived from the hook's current declaration."""
    timers = {
        id: time_ms
        for _, time_ms, id in (keys.TIMER.unpack(key) for key, _ in scan(txn, Table.TIMERS, bytes([Timer.HOOK])))
    }
    lost = {id for id in timers if txn.get(Table.KEYS, keys.pending_hook(id)) is None}
    hooks = HookIndex(txn)
    for pair, _ in read_suffixes(txn, keys.input_consumer(b"", b"")):
        watched_id, id = pair[: limits.ID_BYTES], pair[limits.ID_BYTES :]
        if id in lost and (task := read_task(txn, watched_id)) is not None:
            type_, queue = find_name(txn, keys.KIND_TYPE, task.type), find_name(txn, keys.KIND_QUEUE, task.queue)
            if template := hooks.find_template(type_, queue, STATE_NAMES[task.state]):
                txn.put(Table.KEYS, keys.pending_hook(id), task.id + template)
            else:
                txn.delete(Table.KEYS, keys.input_consumer(task.id, id))
                losses.affected[task.id] = "completion hook"
    now_ms = queries.log_time_ms(txn)
    replace_timers(
        txn, Timer.HOOK, {id: timers.get(id, now_ms) for id, _ in read_suffixes(txn, keys.pending_hook(b""))}
    )
