"""Confirms with the leader that an object does not exist, before a read reports that.

A follower applies a write shortly after the leader has acknowledged it. A read *misses* if it names an object that this
node's state lacks. The node then catches up with the leader and reads again. A hidden object counts as a miss, so that
the delay does not reveal it. Reads of known objects and plain listings stay local.

If the node cannot catch up within ``HOLD_MS``, it responds from its own state, and marks a NOT_FOUND as unconfirmed.
"""

from collections.abc import Callable
from typing import Any, Final, get_args

from tq.broker.authz.queue_filter import is_task_visible, is_tombstone_visible, unknown_task_error
from tq.broker.core.context import NodeContext
from tq.broker.core.deadlines import Deadline
from tq.broker.core.deferred_replies import run_or_send_error
from tq.broker.core.requester import Requester
from tq.broker.core.routing import HOLD_MS, LeaderState
from tq.broker.handlers.bulk_jobs import find_visible_job
from tq.broker.replica.follower_read import FollowerRead
from tq.broker.replica.replica import Replica
from tq.errors import NotFound, TqError
from tq.model.task_spec import parse
from tq.protocol import messages as m
from tq.statemachine import key_values
from tq.statemachine.limits import limit_changes
from tq.statemachine.queues.interning import find_number
from tq.statemachine.schedules import crons
from tq.statemachine.views import limit_views, queries
from tq.statemachine.workflows import records
from tq.store import keys

RETRY_MS: Final = 50
IDENTIFYING_FILTERS: Final = ("id_prefix", "tag", "payload")
"""The filters with which a listing looks for particular tasks."""

TaskRead = m.GetTask | m.WaitTask | m.ExplainTask | m.GroupMembers | m.GetValues | m.GetWorkflow
TasksRead = m.GetStates | m.WaitTasks
Lookup = TaskRead | TasksRead | m.Crons | m.Jobs | m.Limits | m.Queues | m.GetSteps | m.ListTasks | m.GetKeyValues
LOOKUPS: Final[tuple[type[m.Request], ...]] = get_args(Lookup)
"""The reads that can name an object."""

Handler = Callable[[Requester, Any], None]


class ReadMisses:
    """Delays the reads that miss until this node has caught up."""

    def __init__(self, context: NodeContext, replica: Replica, dispatch: Handler) -> None:
        self._context = context
        self._replica = replica
        self._follower_read = FollowerRead(replica.applier, replica.waits, dispatch)

    def handle(self, handler: Handler, requester: Requester, message: Lookup) -> None:
        """Pass a read to its handler, after catching up if the read would miss."""
        if self._context.node.membership.is_only_voter or message.needs_leader:
            handler(requester, message)
            return

        def look_up() -> None:
            if self._find_error(requester, message) is not None or self._may_omit_item(requester, message):
                self.catch_up(requester, message.rid, respond)
            else:
                handler(requester, message)

        def respond(is_confirmed: bool) -> None:
            if not is_confirmed and (error := self._find_error(requester, message)) is not None:
                raise _mark_unconfirmed(error)
            handler(requester, message)

        # A client's own write is at or below `min_index`, so reading it needs no request to the leader.
        self._replica.when_applied(requester, message.rid, message.min_index, look_up)

    def catch_up(self, requester: Requester, rid: int, respond: Callable[[bool], None]) -> None:
        """Call ``respond`` with whether this node has caught up, unless the client abandons the request first."""

        def finish(is_confirmed: bool) -> None:
            if not timeout.is_cancelled:
                timeout.cancel()
                requester.on_close.pop(rid, None)
                run_or_send_error(requester, rid, lambda: respond(is_confirmed))

        timeout = self._context.deadlines.call_later(HOLD_MS, lambda: finish(False))
        requester.on_close[rid] = timeout.cancel
        self._query_leader(timeout, finish)

    def _query_leader(self, timeout: Deadline, finish: Callable[[bool], None]) -> None:
        def on_result(error: TqError | None) -> None:
            if error is None:
                finish(True)
            else:  # The leader may be changing.
                self._context.deadlines.call_later(RETRY_MS, lambda: self._query_leader(timeout, finish))

        if self._context.router.leader_state is LeaderState.LOST:
            finish(False)
        elif not timeout.is_cancelled:
            self._follower_read.catch_up(on_result)

    def _find_error(self, requester: Requester, message: Lookup) -> NotFound | None:
        """Return the error for a read of one object, or None if this node has the object or the read names none.

        The leader confirms these misses too, because it may have been deposed without noticing.
        """
        txn, principal = self._replica.txn, requester.principal
        if isinstance(message, TaskRead):
            return None if self._knows_task(requester, message.id) else unknown_task_error(message.id)
        match message:
            case m.Crons(name=str(name)):
                schedule = crons.find(txn, name)
                if schedule is None or not principal.may_see_schedule(name, parse(schedule.plan.task).queue):
                    return crons.not_found(name)
            case m.Limits(name=str(name)):
                if limit_views.read_limit(txn, name, self._replica.log_time.now_ms(), message.key) is None:
                    return limit_changes.not_found(name)
            case m.Queues(name=str(name)):
                number = find_number(txn, keys.KIND_QUEUE, name)
                if number is None or name not in principal.queues or not any(queries.queue_pages(txn, 0, [number])):
                    return NotFound(f"there is no queue {name!r}")
            case m.Jobs(id=bytes(id)):
                try:
                    find_visible_job(txn, requester, id)
                except NotFound as error:
                    return error
        return None

    def _may_omit_item(self, requester: Requester, message: Lookup) -> bool:
        """Return whether a follower may miss an object in a read whose reply simply omits it.

        The leader does not confirm these misses. They are routine, for example when Celery polls for a result.
        """
        if self._context.router.is_serving:
            return False
        match message:
            case m.GetStates() | m.WaitTasks():
                return not all(self._knows_task(requester, id) for id in message.ids)
            case m.GetSteps():
                return not self._knows_task(requester, message.id)
            case m.GetWorkflow():  # A workflow can take several entries, so its last step does not prove the rest.
                item = records.read_item(self._replica.txn, message.id)
                workflow = None if item is None else records.find_creator(self._replica.txn, item)
                return workflow is None or not workflow.is_submitted
            case m.ListTasks():
                return any(message.filter.get(field) is not None for field in IDENTIFYING_FILTERS)
            case m.GetKeyValues(wait_ms=0):  # A read that waits is woken by the write.
                return not all(key_values.read(self._replica.txn, key) for key in message.keys)
        return False

    def _knows_task(self, requester: Requester, id: bytes) -> bool:
        """Return whether the caller may see this task or group, or the record of its purge."""
        txn = self._replica.txn
        return is_task_visible(txn, requester, id) or is_tombstone_visible(txn, requester, id)


def _mark_unconfirmed(error: NotFound) -> NotFound:
    return NotFound(
        f"{error.message.removesuffix('.')}. This may be out of date, because the node could not confirm it with the "
        "leader. Try again later",
        detail={**error.detail, "unconfirmed": True},
    )
