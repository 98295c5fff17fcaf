"""The errors and cancellations that steps and waits have raised during one call of a task function."""

import sys
from collections import defaultdict
from collections.abc import Hashable, Iterator
from itertools import compress
from operator import attrgetter, is_not
from types import TracebackType
from typing import Any, Final, NamedTuple

from tq.durable.replay.branches import (
    Branch,
    PendingError,
    ancestry,
    current_asyncio_tasks,
    errors_seen_by,
    find_starter,
    is_cancellation,
    reachable_frames,
    traceback_frames,
    waiting_asyncio_tasks,
    was_reraised_elsewhere,
)
from tq.durable.replay.lost_cleanups import has_aborted_cleanup
from tq.errors import WaitTimeout
from tq.runtime.frames import current_frames
from tq.util.error_chain import find_cause_ids
from tq.verdicts import Fatal, Snooze, deciding, parts_of

EXACT_SNAPSHOTS: Final = 32
"""How many pending errors get their own list of asyncio tasks. Later ones share lists, which keeps the cost linear."""
WAIT_IN_STEP_ADVICE: Final = (
    "To wait and call the step again, declare it with `@step(retry=Retry(...))` and raise `Retry.after(seconds)` in it."
)
RERUN_ADVICE: Final = (
    "Check that the step has had no effect, because a rerun gives it a new `step_id`. Then continue with "
    "`tq run-again ID --from STEP`."
)


class SnoozeReplayed(Fatal):
    """A step's ``Snooze`` has become its final outcome, so the task would snooze without calling the step again."""

    __module__ = "tq.worker.durable.step_errors"  # Task errors and step records store this path.


class ErrorPause(NamedTuple):
    """The error at which a run has paused.

    Attributes:
        is_repeat: Whether an earlier try of this pause has raised it too.
        is_bug: Whether it has left the function, so that the next try retries the failed steps like a new attempt.
    """

    error: Exception
    is_repeat: bool
    is_bug: bool


class StepErrors:
    """Tracks which errors the function has handled. The step log's lock must be held for changes."""

    def __init__(self) -> None:
        # The step errors that the task function is not yet known to have caught.
        self.pending = PendingErrors()
        # The keys of the steps whose errors are unhandled. If this attempt fails, the next one retries those steps.
        self.unhandled_keys: dict[bytes, None] = {}
        # The pending errors that the caller of `now()` had seen, by the reading's key. A retry discards the reading.
        self.readings: dict[bytes, list[PendingError]] = {}
        # The names of the steps whose result caused an unhandled error, by key (`step_call.py`).
        self.rejected_results: dict[bytes, str] = {}
        # The errors for which `will_retry` has returned True, by the call's key (`tq/durable/retries.py`).
        self.promised: dict[bytes, BaseException] = {}
        self._cleanup_keys: set[bytes] = set()  # The steps that have failed while their branch was being cancelled.
        self.has_aborted_cleanup = False  # Whether the task's last error has ended a cleanup (`lost_cleanups.py`).
        self._has_cancelled_cleanup = False  # Whether a cancellation that is no longer pending has ended one.
        # The errors that every later run will raise too, as `id(error) -> (error, operation name)`.
        self._final: dict[int, tuple[BaseException, str]] = {}
        # The function receives a decoded copy of a step's error. This is `id(copy) -> (copy, original)`.
        self._originals: dict[int, tuple[BaseException, BaseException]] = {}
        self._tasks: frozenset[Any] = frozenset()  # The latest result of `snapshot_tasks`.

    def add_pending(
        self,
        key: bytes,
        name: str,
        error: BaseException,
        branch: Branch,
        is_step: bool = False,
        record: bytes = b"",
        extras: dict[str, Any] | None = None,
        is_replaceable: bool = True,
    ) -> None:
        """List an error that the caller is about to raise as unhandled. The arguments are those of ``PendingError``."""
        # The frames and the event loop's tasks later show which code has caught the error.
        clues = reachable_frames(error), self.snapshot_tasks(), waiting_asyncio_tasks(), is_replaceable
        self.pending.append(
            PendingError(key, name, is_step, record, extras or {}, error, branch, is_cancellation(error), *clues)
        )

    def snapshot_tasks(self) -> frozenset[Any]:
        """Return the asyncio tasks that exist at the moment when a step raises an error.

        The set later shows which tasks started after the error, which helps to decide whether the error was handled.
        Listing the tasks for each of very many unhandled errors (``pending``) would be slow. From ``EXACT_SNAPSHOTS``
        errors on, the previous set is therefore reused, unless the number of errors is a power of two.
        """
        count = len(self.pending)
        if count < EXACT_SNAPSHOTS or count.bit_count() == 1:
            self._tasks = current_asyncio_tasks()
        return self._tasks

    def note_reading(self, key: bytes, branch: Branch) -> None:
        """Note which errors the caller of ``now()`` has seen."""
        if self.pending and (seen := self.pending.seen_by(branch)):
            self.readings[key] = seen

    def keep_readings(self) -> None:
        """Keep a retry from discarding any reading so far, by marking the errors that led to them as handled."""
        readings, self.readings = self.readings, {}
        self._mark_handled({error for errors in readings.values() for error in errors})

    def take_seen(self, branch: Branch) -> list[PendingError]:
        """Mark the errors that have reached ``branch`` (``branches.py``) as handled, and return them.

        The branch is about to start another step, which may depend on those errors. Later attempts therefore raise the
        same errors again (``add_final``) instead of retrying the failed steps.
        """
        seen, handled = self.pending.seen_by(branch), sys.exception()
        # A cancellation that is still passing has left its block, unlike that of a timeout inside the block.
        self._has_cancelled_cleanup |= any(each.error is handled and _has_cancelled_cleanup(each) for each in seen)
        self._mark_handled(set(seen).difference(*self.readings.values()))
        self.keep_readings()  # Any branch may have passed its time to this one.
        return seen

    def note_failed_cleanup(self, key: bytes) -> None:
        """Note that a step has failed while its branch was being cancelled, so that no other ``Fatal`` ends its retry.

        That error is still pending if the cancellation has reached the branch outside a step or wait.
        """
        self._cleanup_keys.add(key)
        others = [each for each in self.pending if each.key not in self._cleanup_keys]
        self._mark_handled({each for each in others if isinstance(deciding(each.error), Fatal)})

    def has_lost_cleanup(self, error: BaseException) -> bool:
        """Return whether the task's last error, or a cancellation that a task group has hidden, has ended a cleanup."""
        is_cancelled = self._has_cancelled_cleanup or any(map(_has_cancelled_cleanup, list(self.pending)))
        return is_cancelled or has_aborted_cleanup(error)

    def _mark_handled(self, errors: set[PendingError]) -> None:
        for pending in sorted(errors, key=lambda error: error.sequence):
            self.pending.remove(pending)
            self.unhandled_keys.pop(pending.key, None)
            self.rejected_results.pop(pending.key, None)
            # The step's original exception is needed only while its error is unhandled.
            self._originals.pop(id(pending.error), None)
            # A cancellation is not an error of the step itself, so it does not become final.
            if not pending.is_cancelled:
                self.add_final(pending.error, pending.name)

    def add_final(self, error: BaseException, name: str) -> None:
        """Note that every later replay will raise ``error`` again. ``name`` is the step or wait that raised it."""
        # The error is looked up by identity. Storing it too keeps its `id` from being reused.
        self._final[id(error)] = (error, name)

    def add_original(self, decoded: BaseException, original: BaseException) -> None:
        """Remember the exception that a step raised (``original``), so that ``original_of`` can find it later.

        The task function does not receive that exception. It receives ``decoded``, a copy that was built from the
        stored record, just as in a replay.
        """
        self._originals[id(decoded)] = (decoded, original)

    def original_of(self, error: BaseException) -> BaseException:
        """Return the exception that a step originally raised, if ``error`` is an unhandled copy of it. Otherwise return
        ``error``.

        The task function receives a copy that was decoded from the stored record, just as it would on a replay. The
        copy lacks attributes that were not stored, and predicates such as ``retry_on`` may need them. The original is
        given the copy's traceback and notes.

        If a cancelled branch's cleanup has failed, a group is reduced to the unhandled errors of steps. They replace
        the error that has caused the cancellation, as they would in ``finally``, and the retry raises that one again.
        """
        if id(error) not in self._originals:
            return self._without_cancelling_error(error) if self._cleanup_keys else error
        original = self._originals[id(error)][1].with_traceback(error.__traceback__)
        if hasattr(error, "__notes__"):
            vars(original)["__notes__"] = error.__notes__
        return original

    def _without_cancelling_error(self, error: BaseException) -> BaseException:
        keys = {id(part): pending.key for pending in list(self.pending) for part in parts_of(pending.error)}
        has_cleanup = any(keys.get(id(part)) in self._cleanup_keys for part in parts_of(error))
        if not (has_cleanup and isinstance(error, ExceptionGroup)):
            return error
        unhandled, replaced = error.split(lambda part: id(part) in keys)
        if unhandled is None or replaced is None:
            return error
        unhandled.__context__, unhandled.__suppress_context__ = replaced, False
        return unhandled

    def is_from_pending_step(self, error: BaseException) -> bool:
        """Return whether the unhandled error of a step has led to ``error``."""
        cause_ids = find_cause_ids(error, includes_suppressed=True)
        return any(
            each.is_step and not each.is_cancelled and id(each.error) in cause_ids for each in list(self.pending)
        )

    def replace_final_snooze(self, error: BaseException) -> BaseException:
        """Return ``error``, or a permanent failure if it snoozes the task and every replay would raise it again."""
        snooze = deciding(error)
        if not isinstance(snooze, Snooze) or id(snooze) not in self._final:
            return error
        _snooze, name = self._final[id(snooze)]
        failure = SnoozeReplayed(
            f"step `{name}` raised Snooze, but cannot be called again, because the task then started another step or "
            f"wait, for example in `finally`. {WAIT_IN_STEP_ADVICE} {RERUN_ADVICE}"
        )
        self.add_final(failure, name)
        return failure.with_traceback(error.__traceback__)

    def has_expired_wait(self, error: BaseException) -> bool:
        """Return whether ``error`` is the unhandled timeout of a durable wait, or is a group that contains one."""
        timeouts = [pending.error for pending in self.pending if not pending.is_step]
        return any(isinstance(part, WaitTimeout) and part in timeouts for part in parts_of(error))

    def is_only_final(self, error: BaseException) -> bool:
        """Return whether every part of ``error`` comes from a final error, and a retry would run no step again."""
        return not self.pending and not self.unhandled_keys and all(map(self.final_step_of, parts_of(error)))

    def final_step_behind(self, error: BaseException) -> str | None:
        """Return the step whose final error the function was handling when it raised ``error`` itself, or None."""
        cause = error.__cause__ or error.__context__
        is_from_step = any(pending.error is error for pending in self.pending)
        return None if cause is None or is_from_step else self.final_step_of(cause)

    def final_step_of(self, error: BaseException) -> str | None:
        """Return the name of the step or wait whose stored error will be raised again by every retry, or None.

        That stored error may be ``error`` itself, a member of that exception group, or the direct cause of either.
        """
        candidates = [cause for part in parts_of(error) for cause in (part, part.__cause__)]
        for candidate in candidates:
            if id(candidate) in self._final:
                _error, operation_name = self._final[id(candidate)]
                return operation_name
        return None


def _has_cancelled_cleanup(pending: PendingError) -> bool:
    return pending.is_cancelled and has_aborted_cleanup(pending.error)


def is_failure(error: BaseException | None) -> bool:
    """Return whether an exception fails the attempt instead of interrupting it. A library's ``sys.exit`` does too."""
    return error is not None and all(isinstance(part, Exception | SystemExit) for part in parts_of(error))


def summarize(error: BaseException) -> str:
    """Describe an error that ended a replay early, for the report that explains why the task has paused.

    The error's message is left out, because it may contain secret values.
    """
    # For an exception group, describe the member that determines whether the task is retried, such as a ``Fatal``.
    return type(deciding(error)).__qualname__


# ---- The index of unhandled errors -------------------------------------------------------------------
# An index that quickly finds the unhandled step errors that a branch (``branches.py``) has seen.
#
# Every step call asks for those errors. If thousands of concurrent branches fail, examining each error for each call
# would take minutes. Each error is therefore listed under its *clues*: the branches, tasks, nurseries and stack frames
# through which it can reach other code. Only errors that share a clue with the calling branch are examined. The clues
# must cover every case in which ``errors_seen_by`` returns an error.
#
# Python does not report when an exception is raised again, so one cost remains linear in the number of errors: each
# query checks which tracebacks have been replaced. That loop runs in C, and trio's errors do not need it.


_get_traceback: Final = attrgetter("error.__traceback__")
_BELOW: Final = "below"  # The clue `(_BELOW, branch)` lists the errors that may propagate up to that branch.


class PendingErrors:
    """The errors that the task function has not handled yet, oldest first. Use it only under the step log's lock."""

    def __init__(self) -> None:
        # The clues of each error, and the errors under each clue.
        self._clues: dict[PendingError, set[Hashable]] = {}
        self._by_clue: dict[Hashable, set[PendingError]] = {}
        # The traceback that each error from asyncio or a thread had when it was last indexed.
        self._tracebacks: dict[PendingError, TracebackType | None] = {}
        # The nurseries that contain an error, by the trio task that opened them.
        self._nurseries: defaultdict[Any, set[Any]] = defaultdict(set)
        # The keys that are sets of asyncio tasks. Each set holds the tasks that existed when an error was raised. Any
        # task outside the set started later, and may have seen that error.
        self._task_snapshots: set[frozenset[Any]] = set()
        # For each asyncio task that was waiting for a failed branch, the sets of tasks that existed at those failures.
        # The key `(waiting task, set)` lists the errors for the newer tasks that the waiting task starts.
        self._snapshots_by_waiter: defaultdict[Any, set[frozenset[Any]]] = defaultdict(set)

    def __len__(self) -> int:
        return len(self._clues)

    def __iter__(self) -> Iterator[PendingError]:
        return iter(self._clues)

    def append(self, pending: PendingError) -> None:
        """Add an error, and index it under its clues.

        On trio, those are the failed task and its enclosing nurseries. Otherwise, they are the failed branch, its
        ancestors, the tasks that await it, and the frames in the traceback.
        """
        self._clues[pending] = set()
        task = pending.branch.task
        if hasattr(task, "parent_nursery"):  # Only trio tasks have this attribute.
            self._list_under(pending, task)
            for child in _trio_ancestry(task):
                if (nursery := child.parent_nursery) is not None:
                    self._list_under(pending, nursery)
                    # Let the task that opened this nursery find the error once the nursery has exited.
                    self._nurseries[nursery.parent_task].add(nursery)
            return
        self._list_under(pending, pending.branch)
        for ancestor in ancestry(pending.branch):
            self._list_under(pending, (_BELOW, ancestor))
        for waiting_task in pending.waiting_tasks:
            self._list_under(pending, waiting_task)
            self._list_under(pending, (waiting_task, pending.existing_tasks))
            self._snapshots_by_waiter[waiting_task].add(pending.existing_tasks)
        self._list_by_traceback(pending)

    def remove(self, pending: PendingError) -> None:
        """Remove a handled error from every index key (clue) under which it is listed."""
        self._tracebacks.pop(pending, None)
        for clue in self._clues.pop(pending):
            self._by_clue[clue].remove(pending)
            if not self._by_clue[clue]:
                del self._by_clue[clue]
        for waiting_task in pending.waiting_tasks:
            if waiting_task not in self._by_clue:
                self._snapshots_by_waiter.pop(waiting_task, None)
            elif (waiting_task, pending.existing_tasks) not in self._by_clue:
                self._snapshots_by_waiter[waiting_task].discard(pending.existing_tasks)

    def seen_by(self, branch: Branch) -> list[PendingError]:
        """Return what ``errors_seen_by`` would return for all errors. ``branch`` must represent the caller."""
        tracebacks = self._tracebacks
        # An error that was raised again has a new traceback, and must be indexed again. ``compress`` and ``map`` select
        # those errors without a slow Python loop.
        for pending in list(
            compress(tracebacks, map(is_not, map(_get_traceback, tracebacks), tracebacks.values(), strict=False))
        ):
            self._list_by_traceback(pending)
        candidates = {pending for clue in self._clues_of(branch) for pending in self._by_clue.get(clue, ())}
        seen = errors_seen_by(branch, sorted(candidates, key=lambda pending: pending.sequence))
        # If the caller has seen a cancellation, any of the errors may have caused it, so all of them count as seen.
        return list(self) if any(pending.is_cancelled for pending in seen) else seen

    def _list_under(self, pending: PendingError, clue: Hashable) -> None:
        self._clues[pending].add(clue)
        self._by_clue.setdefault(clue, set()).add(pending)

    def _list_by_traceback(self, pending: PendingError) -> None:
        """Index an error from asyncio or a thread under each stack frame in its traceback.

        Code that runs in one of those frames may have caught the error.
        """
        # Raising the error again replaces its traceback. Keep this one, so that such a change can be detected.
        self._tracebacks[pending] = pending.error.__traceback__
        for frame in traceback_frames(pending.error):
            self._list_under(pending, frame)
        if was_reraised_elsewhere(pending):
            # The error was raised again outside the task or thread that failed, so any task that started later may have
            # seen it. The key is the set of tasks that existed before, and matches every task outside that set. An
            # error from a thread gets the empty set, which matches all callers.
            snapshot = frozenset() if pending.branch.task is None else pending.existing_tasks
            self._list_under(pending, snapshot)
            self._task_snapshots.add(snapshot)

    def _clues_of(self, branch: Branch) -> Iterator[Hashable]:
        """Yield the clues of all errors that may have reached ``branch``, which must represent the caller.

        Clues that no longer have errors are discarded on the way.
        """
        yield _BELOW, branch
        yield from ancestry(branch)
        # The caller's stack frames are searched only until the caller has called its first step.
        if not branch.has_called_step:
            yield from current_frames()
            waiting_tasks = waiting_asyncio_tasks()
            for waiter in waiting_tasks:
                for tasks in self._snapshots_by_waiter.get(waiter, ()):
                    if branch.task not in tasks and find_starter(waiting_tasks, tasks) is waiter:
                        yield waiter, tasks
        # Each snapshot holds the tasks that existed when an error was raised. A task outside it started later.
        self._task_snapshots = {tasks for tasks in self._task_snapshots if tasks in self._by_clue}
        yield from [tasks for tasks in self._task_snapshots if branch.task not in tasks]
        # A thread counts as the task that started it.
        nearest_task = next((ancestor.task for ancestor in ancestry(branch) if ancestor.task is not None), None)
        # Only trio tasks have this attribute.
        if not hasattr(nearest_task, "parent_nursery"):
            yield nearest_task
            return
        for task in _trio_ancestry(nearest_task):
            yield task
            if task in self._nurseries:
                nurseries = {nursery for nursery in self._nurseries[task] if nursery in self._by_clue}
                self._nurseries[task] = nurseries
                # A nursery raises its tasks' errors only when it exits.
                yield from nurseries.difference(task.child_nurseries)


def _trio_ancestry(task: Any) -> Iterator[Any]:
    while task is not None:
        yield task
        task = None if task.parent_nursery is None else task.parent_nursery.parent_task
