"""Serves WAIT_TASKS, which waits for any of several tasks and returns those that have finished.

A *watch* holds the IDs that have not been reported yet. Between two requests it can stay *parked* on its connection, so
that a client which waits for many thousands of tasks sends each ID once. A request takes the parked watch for itself.
A client that gets no reply therefore starts a new watch, and nothing needs an acknowledgement. For the same reason, the
node may drop a parked watch at any time.
"""

import heapq
from collections.abc import Callable, Iterator
from typing import Final

from tq import limits
from tq.broker.authz.queue_filter import find_hidden_tasks
from tq.broker.core.deadlines import Deadline, Deadlines
from tq.broker.core.handler_table import handles
from tq.broker.core.requester import Requester
from tq.broker.replica.replica import Replica
from tq.broker.replica.result_waiters import Watch
from tq.errors import Backpressure, NotFound
from tq.model.enums import FINAL_STATE_NAMES
from tq.model.views import TaskView
from tq.protocol import messages as m
from tq.statemachine.views import queries
from tq.statemachine.views.task_view import view_bytes

PARKED_MS: Final = 10_000
TASKS_PER_CHUNK: Final = 25

ReadTask = Callable[[Requester, bytes, int], TaskView]
Position = tuple[Requester, int]
"""A connection, and the ID of the request after which a watch was parked there."""


class WatchHandlers:
    def __init__(self, replica: Replica, deadlines: Deadlines, read_task: ReadTask) -> None:
        self._replica = replica
        self._deadlines = deadlines
        self._read_task = read_task
        self._open: dict[Watch, Position] = {}
        self._parked: dict[Position, tuple[Watch, Deadline]] = {}  # The oldest comes first.

    @handles(m.WaitTasks)
    def wait_tasks(self, requester: Requester, message: m.WaitTasks) -> None:
        """Send the finished tasks as soon as there are any, or when ``wait_ms`` has passed."""
        self._replica.when_applied(requester, message.rid, message.min_index, lambda: self._start(requester, message))

    def _start(self, requester: Requester, message: m.WaitTasks) -> None:
        replica, rid = self._replica, message.rid
        watch = self._create(requester) if message.continues is None else self._resume((requester, message.continues))
        if watch is None:
            requester.send(m.WaitTasksReply(rid, replica.applied_index, [], has_more=False, is_lost=True))
            return
        self._open[watch] = requester, rid

        def respond(_in_time: bool = True) -> None:
            requester.on_close.pop(rid, None)
            replica.chunked_replies.reply(requester, rid, self._respond(requester, message, watch), skip_limit=True)

        try:
            self._add(requester, watch, message.ids)
            if watch.finished or not watch.unfinished or not message.wait_ms:
                respond()
                return
            cancel = replica.waits.wait_for_watch(watch, message.wait_ms, respond)
        except Backpressure:
            self._close(watch)
            raise

        def give_up() -> None:
            cancel()
            self._close(watch)

        requester.on_close[rid] = give_up

    def _create(self, requester: Requester) -> Watch:
        if len(self._open) >= limits.WATCHES_MAX:
            if not self._parked:
                raise Backpressure("this node has reached its limit of waits for several tasks", retry_after=1)
            oldest, _expiry = next(iter(self._parked.values()))
            self._close(oldest)
        watch = Watch()
        requester.on_close[watch] = lambda: self._close(watch)
        return watch

    def _resume(self, position: Position) -> Watch | None:
        if position not in self._parked:
            return None
        watch, expiry = self._parked.pop(position)
        expiry.cancel()
        if watch.is_lost:
            self._close(watch)
            return None
        return watch

    def _add(self, requester: Requester, watch: Watch, ids: list[bytes]) -> None:
        """Add tasks to a watch. A hidden task counts as missing, and a missing task as finished at time 0."""
        txn = self._replica.txn
        hidden = find_hidden_tasks(txn, requester, ids)
        unfinished = []
        for position, id in enumerate(ids):
            if (ended_ms := 0 if position in hidden else queries.ended_ms_of(txn, id)) is None:
                unfinished.append(id)
            else:
                watch.add_finished(id, ended_ms)
        self._replica.waits.watch(watch, unfinished)

    def _respond(self, requester: Requester, message: m.WaitTasks, watch: Watch) -> Iterator[None]:
        rows: list[list[object]] = []
        size_bytes = 0
        for count in range(1, message.limit + 1):
            if not watch.finished or watch.is_lost:
                break
            *_order, id = watch.finished[0]
            try:
                task = self._read_task(requester, id, message.parts)
            except NotFound:
                task = None
            size_bytes += 0 if task is None else view_bytes(task)
            is_full = size_bytes > limits.WATCH_REPLY_BYTES_MAX
            if is_full and rows:
                break
            heapq.heappop(watch.finished)
            if task is None or task["state"] in FINAL_STATE_NAMES:
                rows.append([id, None if is_full else task])
            else:  # The task has been retried since it finished.
                self._replica.waits.watch_again(watch, id)
            if is_full:
                break
            if count % TASKS_PER_CHUNK == 0:
                yield
        has_more = bool(watch.finished)
        requester.send(m.WaitTasksReply(message.rid, self._replica.applied_index, rows, has_more, watch.is_lost))
        position = requester, message.rid
        if watch in self._open and position not in self._parked and (has_more or (message.keep and watch.unfinished)):
            self._parked[position] = watch, self._deadlines.call_later(PARKED_MS, lambda: self._close(watch))
        else:
            self._close(watch)

    def _close(self, watch: Watch) -> None:
        if (position := self._open.pop(watch, None)) is None:
            return
        requester, _rid = position
        requester.on_close.pop(watch, None)
        if position in self._parked and self._parked[position][0] is watch:
            self._parked.pop(position)[1].cancel()
        self._replica.waits.unwatch(watch)
