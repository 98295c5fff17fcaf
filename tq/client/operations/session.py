"""The methods of a worker session: claiming tasks, sending heartbeats and reporting outcomes.

A session does not send heartbeats automatically. It tracks the tasks that it holds, so that ``heartbeat`` renews all of
their leases by default. Claims and outcomes also keep the session alive.

Claims are numbered. If a response is lost, the claim is repeated with the same number and returns the tasks that are
still held from it. A session therefore never holds a task without being informed.
"""

import sys
import traceback
from collections.abc import Callable, Iterable, Sequence
from types import TracebackType
from typing import Any, Final

from tq import limits
from tq.client import decode
from tq.client.effects import Operation, SendRequest, bind_request, expect_reply
from tq.client.gate import Gate
from tq.client.ids import to_bytes, to_text
from tq.client.models import Beat, CancelRequest, Grant, Outcome, decode_error, state_name
from tq.client.operations.base import BaseOperations
from tq.client.operations.schedules import CronSpec, encode_schedule, validate_cron_specs
from tq.client.specs import CONTENT_TYPE_DEFAULT
from tq.client.validation import (
    as_bytes,
    check_bool,
    check_integer,
    check_list,
    check_number,
    check_pairs,
    check_texts,
    duration_ms,
    sanitize_text,
    to_ms,
)
from tq.errors import InvalidRequest, StaleFence, TqError
from tq.model.enums import CANCELLED, RELEASE, SNOOZE, Feature
from tq.model.reports import Rejection, ReportStatus
from tq.protocol import messages as m
from tq.protocol import outcomes
from tq.protocol.grants import decode_grants
from tq.protocol.outcomes import (
    CONTENT_TYPE_RULE,
    OutcomeItem,
    check_checkpoint,
    count_fitting,
    estimate_size,
    is_valid_content_type,
)
from tq.util.units import Seconds

TASKS_FORMAT: Final = "a list of tasks returned by `claim()`, or of (id, fence) tuples"

HeldTask = Grant | tuple[Any, int]
"""A task that the session holds: its ``Grant``, or an ``(id, fence)`` tuple."""
ReportResult = Outcome | StaleFence
"""The broker's response to one report: ``"applied"``, ``"already"``, or a ``StaleFence`` that is not raised."""


class CallbackGuard:
    """A context manager that prints an exception from a user's callback with ``sys.excepthook`` and suppresses it."""

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if kind is None or not isinstance(error, Exception):
            return False
        sys.excepthook(kind, error, trace)
        return True


class SessionOperations:
    """The methods that ``Session`` and ``AsyncSession`` expose. After ``SessionLost``, a new session is needed."""

    registration: m.RegisterReply  # Set when the session opens.

    def __init__(
        self,
        operations: BaseOperations,
        types: Sequence[str],
        queues: Sequence[str],
        name: str,
        on_cancel: Callable[[list[CancelRequest]], None] | None = None,
    ) -> None:
        self.id = operations.random.bytes(16)
        self.name = name
        self.types = list(types)
        self.queues = list(queues)
        self.seq = 0  # The sequence number of the last claim that got a reply.
        # The set of leases that this session holds, as (task ID, fencing token). Each update is atomic, so threads need
        # no lock.
        self.held: dict[tuple[bytes, int], None] = {}
        self._operations = operations
        self._on_cancel = on_cancel
        self._is_closed = False
        self._last_checkpoint_number = 0

    # ---- Lifecycle -----------------------------------------------------------------------------------

    def open(self, info: dict[str, Any], timeout: Seconds | None) -> Operation[None]:
        """Register the session with the broker, and install the cancellation callback."""
        # The broker itself charges a task's named limits when it grants the task, and frees them when the lease ends.
        types = [*self.types, Feature.LIMITS] if 0 < len(self.types) < limits.SESSION_TYPES_MAX else self.types
        try:
            if self._on_cancel is not None:
                self._operations.core.on_cancel[self.id] = self._on_cancel_pushed
            self.registration = yield from self._operations.request(
                lambda rid: m.RegisterWorker(rid, self.id, self.name, types, self.queues, info),
                m.RegisterReply,
                timeout,
            )
        except BaseException:
            self._operations.core.on_cancel.pop(self.id, None)
            raise

    def _on_cancel_pushed(self, rows: list[list[Any]]) -> None:
        assert self._on_cancel is not None
        with CallbackGuard():
            self._on_cancel([CancelRequest.of(row) for row in rows])

    def close(self, *, timeout: Seconds | None = None) -> Operation[None]:
        """Close the session and return its tasks to their queues immediately, without counting an attempt.

        Calling this again has no effect.

        Args:
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.
        """
        if self._is_closed:
            return
        yield from self._operations.request(lambda rid: m.DeregisterWorker(rid, self.id), m.DeregisterReply, timeout)
        self._is_closed = True
        self._operations.core.on_cancel.pop(self.id, None)
        self.held.clear()

    def heartbeat(
        self,
        tasks: Iterable[HeldTask] | None = None,
        *,
        stats: dict[str, Any] | None = None,
        timeout: Seconds | None = None,
    ) -> Operation[Beat]:
        """Keep the session alive and renew its leases. Call this every ``heartbeat_every`` seconds.

        Args:
            tasks: The tasks whose leases to renew, as ``Grant`` objects or ``(id, fence)`` tuples. Defaults to all
                tasks that the session holds.
            stats: Worker statistics, which ``Client.workers`` reports.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            The tasks to cancel, the leases that were lost, and whether the worker should shut down.

        Raises:
            SessionLost: The session has ended. Open a new one.
        """
        leases = (
            list(self.held)
            if tasks is None
            else [id_and_fence(task) for task in check_list("tasks", tasks, TASKS_FORMAT)]
        )
        rows = [[task_id, fence] for task_id, fence in leases]
        reply = yield from self._operations.request(
            lambda rid: m.Heartbeat(rid, self.id, rows, stats or {}), m.HeartbeatReply, timeout
        )
        for task_id, fence in reply.lost:
            self.held.pop((task_id, fence), None)
        return Beat(
            tuple(CancelRequest.of(row) for row in reply.cancel),
            tuple((to_text(task_id), fence) for task_id, fence in reply.lost),
            reply.drain,
        )

    # ---- Claims --------------------------------------------------------------------------------------

    def claim(
        self,
        max_n: int = 1,
        wait: Seconds = 0,
        *,
        queues: Sequence[str] = (),
        seq: int | None = None,
        timeout: Seconds | None = None,
    ) -> Operation[list[Grant]]:
        """Lease tasks to run. A session must have only one claim in progress at a time.

        Args:
            max_n: The maximum number of tasks, from 1 to 1,000. Defaults to 1.
            wait: Seconds to wait if no task is ready. Defaults to 0, which returns immediately.
            queues: Claim only from these queues. Among tasks of equal priority, queues that are listed earlier come
                first. Defaults to all of the session's queues.
            seq: The claim's sequence number, by which the broker recognizes a repeated claim. Set it only on a session
                from ``Client.session``, or in tests. By default, claims are numbered automatically, and a failed
                claim's number is reused.
            timeout: Request timeout in seconds, in addition to ``wait``. Defaults to the client's ``timeout``.

        Returns:
            The leased tasks. The list is empty if no task became available.

        Raises:
            SessionLost: The session has ended. Open a new one.
        """
        operations = self._operations
        left_ms = max(0, to_ms("wait", wait))
        end_ms = operations.clock.monotonic_ms() + left_ms
        queue_names = check_texts("queues", queues)
        max_n = check_integer("max_n", max_n, 1, limits.CLAIM_TASKS_MAX)
        if seq is not None:
            seq = check_integer("seq", seq)
        # The broker limits how long one request may wait, so a longer wait takes several requests.
        while True:
            wait_ms = min(left_ms, limits.CLAIM_WAIT_MS_MAX)
            number = self.seq + 1 if seq is None else seq

            def make(rid: int, wait_ms: int = wait_ms, number: int = number) -> m.Message:
                return m.ClaimTask(rid, self.id, number, queue_names, max_n, wait_ms)

            reply = expect_reply((yield SendRequest(make, operations.deadline_ms(timeout) + wait_ms)), m.ClaimReply)
            self.seq = max(self.seq, number)
            grants = [decode.grant(row) for row in decode_grants(reply.grants)]
            left_ms = end_ms - operations.clock.monotonic_ms()
            # Another request would need a new sequence number, so an explicit ``seq`` allows only one.
            if grants or left_ms <= 0 or seq is not None:
                self.held.update(dict.fromkeys([(grant.spec.id, grant.fence) for grant in grants]))
                return grants

    # ---- Schedules, progress and checkpoints ---------------------------------------------------------

    def declare_crons(
        self, crons: Sequence[CronSpec], *, timeout: Seconds | None = None
    ) -> Operation[list[TqError | None]]:
        """Declare the schedules that this worker's code defines.

        Args:
            crons: The complete list of the worker's schedules.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            One entry per schedule, in order: None if it was accepted, or the error if it was rejected.
        """
        gate = Gate(None, self._operations.clock)  # A declaration has no caller, so no middleware applies.
        plans = [[spec.name, encode_schedule(spec, gate)] for spec in validate_cron_specs(crons)]
        reply = yield from self._operations.request(
            lambda rid: m.DeclareCrons(rid, self.id, plans), m.DeclareCronsReply, timeout
        )
        return [decode_error(item) for item in reply.items]

    def progress(
        self,
        task: HeldTask,
        done: float,
        total: float | None = None,
        note: str | None = None,
        *,
        timeout: Seconds | None = None,
    ) -> Operation[None]:
        """Report a running task's progress, which appears in ``TaskInfo.progress``.

        The leader keeps only the latest report, in memory. It is lost when the attempt ends or the leader changes.

        Args:
            task: A ``Grant`` returned by ``claim``, or an ``(id, fence)`` tuple.
            done: The amount of work done, in any unit.
            total: The total amount of work, if known.
            note: A status message, which is truncated to 256 characters.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.
        """
        item = [
            *id_and_fence(task),
            check_number("done", done, limits.PROGRESS_NUMBER_MAX),
            None if total is None else check_number("total", total, limits.PROGRESS_NUMBER_MAX),
            None if note is None else sanitize_text("note", note)[: limits.PROGRESS_NOTE_CHARS_MAX],
        ]
        yield from self._operations.request(lambda rid: m.Progress(rid, self.id, [item]), m.ProgressReply, timeout)

    def checkpoint(self, task: HeldTask, data: bytes | None, *, timeout: Seconds | None = None) -> Operation[Outcome]:
        """Durably save data for the task's next attempt, which receives it in ``Grant.checkpoint``.

        Do not save several checkpoints for one task concurrently.

        Args:
            task: A ``Grant`` returned by ``claim``, or an ``(id, fence)`` tuple.
            data: Up to 64 KiB that replace the previous checkpoint, or None to delete it.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            ``"applied"``, or ``"already"`` if a newer checkpoint is already stored.

        Raises:
            PayloadTooLarge: ``data`` is larger than 64 KiB.
            StaleFence: The attempt no longer holds the task.
        """
        report_result = (yield from self.checkpoint_many([(task, data)], timeout=timeout))[0]
        if isinstance(report_result, StaleFence):
            raise report_result
        return report_result

    def checkpoint_many(
        self, checkpoints: Iterable[tuple[HeldTask, bytes | None]], *, timeout: Seconds | None = None
    ) -> Operation[list[ReportResult]]:
        """Save checkpoints for several tasks in one request. See ``checkpoint``.

        Args:
            checkpoints: ``(task, data)`` pairs, at most 1,000 and 12 MiB in total.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            One entry per task, in order. The entry is ``"applied"`` on success, or ``"already"`` if a newer checkpoint
            is already stored. If the session no longer holds the task, the entry is a ``StaleFence`` error, which is
            returned instead of raised.
        """
        # Checkpoints are numbered, so that the broker can recognize an outdated one. The number is based on the wall
        # clock, so that it also increases from one session of a worker to the next.
        self._last_checkpoint_number = max(self._last_checkpoint_number + 1, self._operations.clock.wall_ms())
        items: list[list[Any]] = []
        for task, data in check_pairs("checkpoints", checkpoints, "a list of (task, data)"):
            raw = None if data is None else as_bytes("data", data)
            check_checkpoint(raw or b"")
            items.append([*id_and_fence(task), self._last_checkpoint_number, raw])
        if not items:
            return []
        reply = yield from self._operations.request(
            lambda rid: m.Checkpoint(rid, self.id, items), m.CheckpointReply, timeout
        )
        return [
            # The broker responds with 0 for each checkpoint that it has stored.
            "applied" if response == 0 else _decode_report_result(id, fence, response)
            for (id, fence, _number, _data), response in zip(items, reply.items, strict=True)
        ]

    # ---- Outcomes ------------------------------------------------------------------------------------

    def complete(
        self,
        task: HeldTask,
        result: bytes = b"",
        *,
        content_type: str = CONTENT_TYPE_DEFAULT,
        timeout: Seconds | None = None,
    ) -> Operation[Outcome]:
        """Report that a task succeeded, and store its result.

        Args:
            task: A ``Grant`` returned by ``claim``, or an ``(id, fence)`` tuple.
            result: The result, at most 10 MiB.
            content_type: The media type of the result. Defaults to ``application/octet-stream``.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            ``"applied"``, or ``"already"`` if the same outcome was reported before.

        Raises:
            InvalidRequest: The result is not bytes, or the content type is invalid.
            PayloadTooLarge: The result is larger than 10 MiB.
            StaleFence: The attempt no longer holds the task, so the outcome was discarded.
        """
        return self._report_one(completed(task, result, content_type), timeout)

    def fail(
        self,
        task: HeldTask,
        error: str | BaseException,
        *,
        permanent: bool = False,
        retry_after: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> Operation[Outcome]:
        """Report that an attempt failed. The task is retried if it has attempts left, and otherwise becomes dead.

        Args:
            task: A ``Grant`` returned by ``claim``, or an ``(id, fence)`` tuple.
            error: An error message, or an exception whose type, message and traceback are recorded.
            permanent: Move the task to the dead-letter queue without further attempts.
            retry_after: Seconds to wait before the next attempt, instead of the normal backoff.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            ``"applied"``, or ``"already"`` if the same outcome was reported before.

        Raises:
            StaleFence: The attempt no longer holds the task, so the outcome was discarded.
        """
        return self._report_one(failed(task, error, permanent, retry_after), timeout)

    def release(self, task: HeldTask, *, timeout: Seconds | None = None) -> Operation[Outcome]:
        """Return a task to its queue as pending, without counting the attempt.

        Args:
            task: A ``Grant`` returned by ``claim``, or an ``(id, fence)`` tuple.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            ``"applied"``, or ``"already"`` if the same outcome was reported before.

        Raises:
            StaleFence: The attempt no longer holds the task, so the outcome was discarded.
        """
        return self._report_one(released(task), timeout)

    def snooze(self, task: HeldTask, seconds: Seconds, *, timeout: Seconds | None = None) -> Operation[Outcome]:
        """Postpone a task without counting the attempt.

        Args:
            task: A ``Grant`` returned by ``claim``, or an ``(id, fence)`` tuple.
            seconds: Seconds to wait before the task can start again.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            ``"applied"``, or ``"already"`` if the same outcome was reported before.

        Raises:
            StaleFence: The attempt no longer holds the task, so the outcome was discarded.
        """
        return self._report_one(snoozed(task, seconds), timeout)

    def cancelled(self, task: HeldTask, *, timeout: Seconds | None = None) -> Operation[Outcome]:
        """Report that a task's handler stopped in response to a cancellation request.

        If no cancellation was requested, this has the same effect as ``release``.

        Args:
            task: A ``Grant`` returned by ``claim``, or an ``(id, fence)`` tuple.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            ``"applied"``, or ``"already"`` if the same outcome was reported before.

        Raises:
            StaleFence: The attempt no longer holds the task, so the outcome was discarded.
        """
        return self._report_one(cancelled(task), timeout)

    def complete_many(
        self,
        results: Iterable[tuple[HeldTask, bytes]],
        *,
        content_type: str = CONTENT_TYPE_DEFAULT,
        timeout: Seconds | None = None,
    ) -> Operation[list[ReportResult]]:
        """Report that several tasks succeeded. See ``complete``.

        Args:
            results: ``(task, result)`` pairs.
            content_type: The media type of all the results. Defaults to ``application/octet-stream``.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            One entry per task, in order. The entry is ``"applied"`` on success, or ``"already"`` if the same outcome
            was reported before. If the session no longer holds the task, the entry is a ``StaleFence`` error, which is
            returned instead of raised.
        """
        return self.report_many(
            [
                completed(task, result, content_type)
                for task, result in check_pairs("results", results, "a list of (task, result)")
            ],
            timeout=timeout,
        )

    def fail_many(
        self,
        errors: Iterable[tuple[HeldTask, str | BaseException]],
        *,
        permanent: bool = False,
        retry_after: Seconds | None = None,
        timeout: Seconds | None = None,
    ) -> Operation[list[ReportResult]]:
        """Report that several attempts failed. See ``fail``.

        Args:
            errors: ``(task, error)`` pairs.
            permanent: Move the tasks to the dead-letter queue without further attempts.
            retry_after: Seconds to wait before the next attempts, instead of the normal backoff.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            One entry per task, in order. The entry is ``"applied"`` on success, or ``"already"`` if the same outcome
            was reported before. If the session no longer holds the task, the entry is a ``StaleFence`` error, which is
            returned instead of raised.
        """
        return self.report_many(
            [
                failed(task, error, permanent, retry_after)
                for task, error in check_pairs("errors", errors, "a list of (task, error)")
            ],
            timeout=timeout,
        )

    def release_many(
        self, tasks: Iterable[HeldTask], *, timeout: Seconds | None = None
    ) -> Operation[list[ReportResult]]:
        """Return several tasks to their queues, without counting the attempts.

        Args:
            tasks: ``Grant`` objects or ``(id, fence)`` tuples.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            One entry per task, in order. The entry is ``"applied"`` on success, or ``"already"`` if the same outcome
            was reported before. If the session no longer holds the task, the entry is a ``StaleFence`` error, which is
            returned instead of raised.
        """
        return self.report_many([released(task) for task in check_list("tasks", tasks, TASKS_FORMAT)], timeout=timeout)

    def snooze_many(
        self, tasks: Iterable[tuple[HeldTask, Seconds]], *, timeout: Seconds | None = None
    ) -> Operation[list[ReportResult]]:
        """Postpone several tasks without counting the attempts.

        Args:
            tasks: ``(task, seconds)`` pairs, where ``seconds`` is the delay before the task may run again.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            One entry per task, in order. The entry is ``"applied"`` on success, or ``"already"`` if the same outcome
            was reported before. If the session no longer holds the task, the entry is a ``StaleFence`` error, which is
            returned instead of raised.
        """
        return self.report_many(
            [snoozed(task, seconds) for task, seconds in check_pairs("tasks", tasks, "a list of (task, seconds)")],
            timeout=timeout,
        )

    def cancelled_many(
        self, tasks: Iterable[HeldTask], *, timeout: Seconds | None = None
    ) -> Operation[list[ReportResult]]:
        """Report that several handlers stopped in response to cancellation requests. See ``cancelled``.

        Args:
            tasks: ``Grant`` objects or ``(id, fence)`` tuples.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            One entry per task, in order. The entry is ``"applied"`` on success, or ``"already"`` if the same outcome
            was reported before. If the session no longer holds the task, the entry is a ``StaleFence`` error, which is
            returned instead of raised.
        """
        return self.report_many([cancelled(task) for task in check_list("tasks", tasks, TASKS_FORMAT)], timeout=timeout)

    def report_many(
        self, items: Sequence[OutcomeItem], *, timeout: Seconds | None = None
    ) -> Operation[list[ReportResult]]:
        """Report outcomes of different kinds together, in as many requests as the broker's limits require.

        Args:
            items: Outcomes built by ``completed``, ``failed``, ``released``, ``snoozed`` or ``cancelled`` from
                ``tq.client.operations.session``.
            timeout: Request timeout in seconds. Defaults to the client's ``timeout``.

        Returns:
            One entry per task, in order. The entry is ``"applied"`` on success, or ``"already"`` if the same outcome
            was reported before. If the session no longer holds the task, the entry is a ``StaleFence`` error, which is
            returned instead of raised.
        """
        results: list[ReportResult] = []
        position = 0
        while position < len(items):
            # A caller may also pass plain lists.
            batch = [
                item if item.__class__ is OutcomeItem else OutcomeItem(*item)
                for item in items[position : position + limits.BATCH_TASKS_MAX]
            ]
            batch = batch[: count_fitting(map(estimate_size, batch))]
            position += len(batch)
            reply = yield from self._operations.request(
                bind_request(list(map(list, batch)), lambda rid, items: m.TaskResult(rid, self.id, items)),
                m.ResultReply,
                timeout,
            )
            for item, response in zip(batch, reply.items, strict=True):
                # The broker responds with 0 for each outcome that it has applied.
                results.append("applied" if response == 0 else _decode_report_result(item.id, item.fence, response))
            # Whatever the response, the session no longer holds these leases, so heartbeats must not renew them.
            for item in batch:
                self.held.pop((item.id, item.fence), None)
        return results

    def _report_one(self, item: OutcomeItem, timeout: Seconds | None) -> Operation[Outcome]:
        """Report one outcome. Unlike ``report_many``, this raises ``StaleFence``."""
        result = (yield from self.report_many([item], timeout=timeout))[0]
        if isinstance(result, StaleFence):
            raise result
        return result


# ---- Building outcome items --------------------------------------------------------------------------


def completed(task: HeldTask, result: Any, content_type: str) -> OutcomeItem:
    """Build the ``report_many`` item for a task that succeeded."""
    return OutcomeItem(*id_and_fence(task), *encode_result(result, content_type))


def encode_result(result: Any, content_type: str) -> outcomes.AttemptOutcome:
    """Build a completion outcome. Raises ``InvalidRequest`` or ``PayloadTooLarge`` if the result cannot be stored."""
    body = result if result.__class__ is bytes else as_bytes("result", result)
    if not is_valid_content_type(content_type):
        raise InvalidRequest.of("content_type", content_type, CONTENT_TYPE_RULE)
    return outcomes.build_completion(str(content_type), body)


def failed(task: HeldTask, error: str | BaseException, permanent: bool, retry_after: Seconds | None) -> OutcomeItem:
    """Build the ``report_many`` item for an attempt that failed."""
    after_ms = None if retry_after is None else duration_ms("retry_after", retry_after)
    return OutcomeItem(
        *id_and_fence(task),
        *outcomes.build_failure(
            *describe_error(error), permanent=check_bool("permanent", permanent), retry_after_ms=after_ms
        ),
    )


def describe_error(error: str | BaseException) -> tuple[str, str, str]:
    """Return the type, message and traceback of an error."""
    if not isinstance(error, BaseException):
        return "", sanitize_text("error", error), ""
    # This works even if the exception's `__str__` raises.
    formatted = traceback.TracebackException.from_exception(error)
    return type(error).__name__, str(formatted), "".join(formatted.format())


def released(task: HeldTask) -> OutcomeItem:
    """Build the ``report_many`` item that returns a task to its queue."""
    return OutcomeItem(*id_and_fence(task), RELEASE)


def snoozed(task: HeldTask, seconds: Seconds) -> OutcomeItem:
    """Build the ``report_many`` item that postpones a task."""
    return OutcomeItem(*id_and_fence(task), SNOOZE, duration_ms("seconds", seconds))


def cancelled(task: HeldTask) -> OutcomeItem:
    """Build the ``report_many`` item that confirms a cancellation."""
    return OutcomeItem(*id_and_fence(task), CANCELLED)


def id_and_fence(task: HeldTask) -> tuple[bytes, int]:
    """Return a held task's ID as bytes and its fencing token. Raises ``InvalidRequest`` for other values."""
    if isinstance(task, Grant):
        return task.spec.id, task.fence
    if isinstance(task, tuple) and len(task) == 2:
        return to_bytes("task", task[0]), check_integer("fence", task[1])
    raise InvalidRequest.of("task", task, "must be a task returned by `claim()`, or an (id, fence) tuple")


def _decode_report_result(id: bytes, fence: int, response: ReportStatus) -> ReportResult:
    """Decode the broker's response to a task outcome that it did not apply.

    Either the same outcome was reported before, or the worker's fencing token is stale.
    """
    if isinstance(response, int):
        return "already"
    state = state_name(Rejection.decode(response).state)
    current_state = "no longer exists" if state is None else f"is now {state}"
    return StaleFence(
        f"the report for task {to_text(id)} was discarded because fencing token {fence} is stale. The task "
        f"{current_state}.",
        detail={"id": to_text(id), "fence": fence, "state": state},
    )
