"""Relates overruns (``attempts/overruns.py``) to the tasks that they block."""

from collections.abc import Iterator

from tq.model.enums import State
from tq.statemachine.attempts import overrun_record as record
from tq.statemachine.attempts.overrun_record import Overrun
from tq.statemachine.attempts.overruns import list_successors
from tq.statemachine.blockers.find import check_queue
from tq.statemachine.blockers.kinds import QueueSlotsFull
from tq.statemachine.limits import key_limit_record, key_limits
from tq.statemachine.limits.definitions import read_definitions
from tq.statemachine.limits.named_limit import NEVER, read_named_limit
from tq.statemachine.queues import queue_settings
from tq.statemachine.schedules import crons
from tq.statemachine.tasks.task import read_task
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn


def is_blocking(txn: ReadTxn, overrun: Overrun, now_ms: int) -> bool:
    """Return whether a task is waiting for something that an overrun holds, or a scheduled run was skipped for it."""
    return any(_check_resources(txn, overrun, now_ms))


def _check_resources(txn: ReadTxn, overrun: Overrun, now_ms: int) -> Iterator[bool]:
    for id in overrun.ids_of(record.ORDER_KEY):
        for first_id in filter(
            None, [key_limits.find_order_holder(txn, each) for each in key_limit_record.both_ids(id)]
        ):
            first = read_task(txn, first_id)
            # Behind a task that is in its backoff, the others wait for that task.
            yield first is not None and first.state is State.PENDING
    for id in overrun.ids_of(record.CONCURRENCY_KEY):
        limit = key_limit_record.read_limit(txn, id, queue_settings.read(txn, keys.unpack_queue(id)))
        yield limit.head_count > 0 and not limit.is_open(now_ms)
    for id in overrun.ids_of(record.NAMED_LIMIT):
        named = read_named_limit(txn, id, read_definitions(txn))
        yield named.waiting > 0 and named.opens_at_ms == NEVER
    for queue in map(keys.unpack_queue, overrun.ids_of(record.QUEUE)):
        is_full = isinstance(check_queue(txn, queue, queue_settings.read(txn, queue), now_ms), QueueSlotsFull)
        prefix = keys.ready_counts(queue)
        yield is_full and bool(txn.scan(Table.COUNTS, prefix, keys.prefix_end(prefix), 1))
    for id in list_successors(txn, overrun):
        task = read_task(txn, id)
        yield task is not None and task.is_awaiting_predecessor
    if overrun.schedule and (schedule := crons.find(txn, overrun.schedule)) is not None:
        yield schedule.skipped > overrun.skipped_runs
