"""The trio loop that drives a Raft node. It only waits and calls; the node makes all decisions.

Each pass lets the proposer add an entry, runs one turn of the node, delivers committed entries, and then reports role
changes. ``node.py`` explains why this order is required. The driver then sleeps until it is woken or the node's next
deadline arrives.

Code that has more to propose wakes the driver. A wakeup during a pass causes another pass. Other tasks run between the
two, so concurrent requests share an entry. The driver never runs an extra pass only to find that no work is left,
because that would add a tenth to the latency of a single request.

Messages from peers gain nothing from batching, and their senders are waiting. The task that receives them therefore
runs a pass directly, through ``Node.run_now``.
"""

import math
import threading
from collections.abc import Callable

import trio

from tq import limits
from tq.errors import InternalError
from tq.raft.commit_queue import Entry
from tq.raft.node import Node
from tq.raft.read_index import ReadResult

DELIVERY_BATCH_ENTRIES = 8  # A larger batch would delay the follower's next acknowledgement for too long.
DELIVERY_S_MAX = 0.02
"""How long a node that is not serving as the leader delivers entries in one pass, before it turns to its sockets."""
_ROUNDING_S = 0.001
_FAILURE_GRACE_S = 1.0  # time for the original exception, which is more informative, to end the process


class Wakeup:
    """A wakeup signal for one waiting task. Any thread may notify it. Notifications without a waiter are merged into
    one.

    A background task implements the timeout with one reusable alarm, because a cancel scope for each wait would add a
    twentieth to the latency of a single request. Deadlines usually move later, and the alarm may then fire slightly
    early and be rearmed. A spurious alarm costs as much as a cancel scope, so one that would fire much too early is
    moved. ``close`` ends the background task.
    """

    def __init__(self) -> None:
        self._token = trio.lowlevel.current_trio_token()  # Lets other threads schedule a call on the event loop.
        self._loop_thread = threading.get_ident()
        self._has_pending_notification = False  # ``notify`` was called while no task was waiting.
        self._waiter: trio.lowlevel.Task | None = None
        self._deadline_s = math.inf  # When the current wait times out.
        self._alarm_scope = trio.CancelScope()  # The background timer task sleeps in this scope until its deadline.
        self._is_open = True
        trio.lowlevel.spawn_system_task(self._run_alarm)

    def notify(self) -> None:
        """Wake the waiting task, or make the next wait return immediately."""
        if threading.get_ident() == self._loop_thread:
            self._notify()
        else:
            try:
                self._token.run_sync_soon(self._notify, idempotent=True)
            except trio.RunFinishedError:
                return  # the event loop has finished, so no task is waiting

    async def wait(self, timeout_s: float) -> None:
        """Return when notified, or after ``timeout_s``."""
        if self._has_pending_notification:
            self._has_pending_notification = False
            await trio.lowlevel.checkpoint()
            return
        self.set_timeout(timeout_s)
        self._waiter = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(self._abort_wait)

    def set_timeout(self, timeout_s: float) -> None:
        """Make the current wait time out ``timeout_s`` from now.

        To avoid moving the alarm (``_run_alarm``) on every call, it is left alone if it falls in the second half of the
        timeout. It then goes off early, and sleeps again for the remaining time. It is also left alone if it is
        slightly late, because timeouts are rounded up to whole milliseconds.
        """
        deadline_s = self._deadline_s = trio.current_time() + timeout_s
        if not -min(_ROUNDING_S, timeout_s / 4) <= deadline_s - self._alarm_scope.deadline <= timeout_s / 2:
            self._alarm_scope.deadline = deadline_s

    def close(self) -> None:
        """End the background task that implements the timeouts."""
        self._is_open = False
        self._alarm_scope.cancel()

    def _notify(self) -> None:
        """Wake the waiting task, or remember the notification if none waits. Call only on the event loop's thread."""
        if self._waiter is None:
            self._has_pending_notification = True
        else:
            task, self._waiter = self._waiter, None
            trio.lowlevel.reschedule(task)

    def _abort_wait(self, _raise_cancel: object) -> trio.lowlevel.Abort:
        self._waiter = None
        return trio.lowlevel.Abort.SUCCEEDED

    async def _run_alarm(self) -> None:
        """Wake the waiting task whenever its deadline passes, until this object is closed.

        The deadline may have been postponed since the alarm was set, so the time is checked again.
        """
        while self._is_open:
            with self._alarm_scope:
                await trio.sleep_forever()
            if trio.current_time() >= self._deadline_s:
                self._deadline_s = math.inf
                if self._waiter is not None:
                    self._notify()
            self._alarm_scope = trio.CancelScope(deadline=self._deadline_s)


class PassRunner:
    """Runs one iteration ("pass") of a Raft node's main loop at a time, for both the real driver and the simulator.

    Args:
        before_turn: called first in each pass. It may propose entries.
        on_committed: receives each committed entry once, in order.
        on_role: called with True when the node becomes the leader, and with False when it loses leadership.
        on_reads: receives the results of linearizable reads, after the entries that were committed in the same pass.
    """

    def __init__(
        self,
        node: Node,
        before_turn: Callable[[], None],
        on_committed: Callable[[list[Entry]], None],
        on_role: Callable[[bool], None],
        on_reads: Callable[[list[ReadResult]], None],
    ) -> None:
        self._node = node
        self._before_turn = before_turn
        self._on_committed = on_committed
        self._on_role = on_role
        self._on_reads = on_reads
        # The term for which ``on_role(True)`` was called, or 0 if this node is not the leader.
        self._reported_leader_term = 0
        self._has_work = False  # Whether the latest pass has run out of time for its entries.

    def run_once(self) -> bool:
        """Run one pass, and return whether it made progress. Exceptions from the node and the callbacks propagate.

        The callbacks receive the committed entries, the leadership changes and the results of reads, in that order.
        """
        node, queue, journal = self._node, self._node.commit_queue, self._node.journal
        last_index, delivered_index, self._has_work = journal.last_index, queue.delivered_index, False
        self._before_turn()
        node.turn()
        if self._reported_leader_term:
            while queue.delivered_index < queue.commit_index and (entries := queue.take(limits.ENTRY_TARGET_BYTES)):
                started_s = node.read_clock_s()
                self._on_committed(entries)
                node.leader_delivery_s += node.read_clock_s() - started_s
        elif (
            not node.delays_delivery
            or node.backlog_since_s is not None
            or node.is_leader
            or queue.commit_index - queue.delivered_index >= DELIVERY_BATCH_ENTRIES
        ):
            self._deliver_for_a_while()
        made_progress = journal.last_index != last_index or queue.delivered_index != delivered_index
        if node.role_changes:
            made_progress |= self._report_role_changes()
        if node.reads.results:
            made_progress = True
            self._on_reads(node.reads.take())
        return made_progress

    def _report_role_changes(self) -> bool:
        """Report the gain or loss of leadership, and return False if that has to wait."""
        node = self._node
        # A node can win an election while it recovers. It must not act as the leader until the store contains all
        # earlier committed entries.
        if node.is_leader and (node.commit_queue.pending_snapshot is not None or node.backlog_since_s is not None):
            return False
        for role_change in node.take_role_changes():
            # Report a loss of leadership before any new gain.
            is_leader = node.is_leader and role_change.term == node.term
            if self._reported_leader_term and (not is_leader or role_change.term != self._reported_leader_term):
                self._reported_leader_term = 0
                self._on_role(False)
            if is_leader and self._reported_leader_term == 0:
                self._reported_leader_term = role_change.term
                self._on_role(True)
        return True

    def wait_ms(self) -> int:
        """Return how long the caller may sleep before the next pass."""
        return 0 if self._has_work else self._node.wait_ms()

    def _deliver_for_a_while(self) -> None:
        """Deliver entries one by one, because their size does not show their cost."""
        node, queue = self._node, self._node.commit_queue
        started_s = node.read_clock_s()
        while not self._has_work and (entries := queue.take(limits.ENTRY_TARGET_BYTES, 1)):
            self._on_committed(entries)
            is_drained = queue.delivered_index >= queue.commit_index
            self._has_work = not is_drained and node.read_clock_s() - started_s >= DELIVERY_S_MAX
        if queue.delivered_index >= queue.commit_index:
            node.backlog_since_s = None
        elif node.backlog_since_s is None:
            node.backlog_since_s = started_s


async def run(
    node: Node,
    before_turn: Callable[[], None],
    on_committed: Callable[[list[Entry]], None],
    on_role: Callable[[bool], None],
    on_reads: Callable[[list[ReadResult]], None],
) -> None:
    """Drive ``node`` until cancelled. ``PassRunner`` describes the callbacks.

    Any exception from the node or a callback ends this function, and the process must then stop.
    """
    wakeup = Wakeup()
    runner = PassRunner(node, before_turn, on_committed, on_role, on_reads)
    has_failed = False

    def run_now() -> None:
        """Run a pass in the calling task, so that a peer's message is handled without a task switch.

        If the pass raises, the driver's own loop is stopped too, in case the caller suppresses the exception.
        """
        nonlocal has_failed
        is_done = False
        try:
            runner.run_once()
            wakeup.set_timeout(runner.wait_ms() / 1000)
            is_done = True
        finally:
            if not is_done:
                has_failed = True
                wakeup.notify()

    node.wake = wakeup.notify
    node.run_now = run_now
    try:
        while not has_failed:
            runner.run_once()
            wait_ms = runner.wait_ms()
            if wait_ms == 0:
                await trio.lowlevel.checkpoint()
            else:
                await wakeup.wait(wait_ms / 1000)
        # `run_now` has raised in another task. Give that more informative exception time to end the process first.
        await trio.sleep(_FAILURE_GRACE_S)
        raise InternalError("the node is stopping because a Raft pass failed and its caller suppressed the exception")
    finally:
        node.wake = node.run_now = None
        wakeup.close()
