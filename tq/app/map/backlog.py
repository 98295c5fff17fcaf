"""The tasks that a results file has in the queue. Their outcomes are stored in the file before they are reported."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from tq.app.handle import outcome_error
from tq.app.map.results_file import ResultsFile, Row
from tq.calls.effects import Effects, client_call
from tq.calls.interfaces import AppInterface
from tq.client import decode
from tq.client.clock import SteadyClock
from tq.client.ids import to_bytes, to_text
from tq.client.models import TaskInfo, state_name
from tq.client.operations.pipelined import UndecodedTask
from tq.client.operations.watches import Watch
from tq.client.sync_client import Client
from tq.errors import BrokerUnavailable, NotFound, RemoteError, TqError, WaitTimeout
from tq.model.enums import FINAL_STATE_NAMES, PART_HISTORY, PART_RESULT

HOLD_S: Final = 3_600
"""The delay of a task that is about to be cancelled, and its grace period if it has started nevertheless."""
_QUEUED: Final = ("pending", "scheduled")


class Outcome(NamedTuple):
    row: Row
    error: TqError | None = None
    is_void: bool = False  # Whether the task was cancelled or deleted, which says nothing about its input.

    @classmethod
    def of_error(cls, id: str, error: TqError, *, is_void: bool = False) -> Outcome:
        return cls(Row(id, error=str(to_remote(error))), error, is_void)


class Backlog:
    def __init__(self, app: AppInterface, file: ResultsFile) -> None:
        self._app, self._file = app, file
        self.states: dict[str, str | None] = {}  # By task ID, in the order of submission.
        self.collections = 0  # The number of calls of `collect`.

    def select(self, state: str) -> list[str]:
        return [id for id, each in self.states.items() if each == state]

    def find_continuing(self) -> Effects[list[str]]:
        """Return the started tasks that wait for a worker or for other tasks, which will cause further calls."""
        infos = yield from self._get_histories([*self.select("pending"), *self.select("waiting")])
        return [id for id, info in infos.items() if _is_continuing(info)]

    def wait(self, seconds: float, ids: list[str] | None = None) -> Effects[None]:
        """Wait until about half of the tasks have finished."""
        ids = ids or self.select("pending") or self.select("running") or [*self.states]
        if self._has_test_broker():
            # Without a timeout, a test broker skips time, and reports a wait that cannot end.
            yield client_call(self._app, Client.wait, ids[len(ids) // 2])
        else:
            with suppress(WaitTimeout, NotFound, BrokerUnavailable):  # The next request reports an outage.
                yield client_call(self._app, Client.wait, ids[len(ids) // 2], seconds)

    def collect(self) -> Effects[dict[str, Outcome]]:
        """Update the states, and move the outcomes of the finished tasks to the file."""
        self.collections += 1
        yield from self._read_states()
        finished = [id for id, state in self.states.items() if not state or state in FINAL_STATE_NAMES]
        outcomes = yield from self._get_outcomes(finished)  # An operator may have retried one of them meanwhile.
        self._file.finish(outcome.row for outcome in outcomes.values() if not outcome.is_void)
        self._file.forget(id for id, outcome in outcomes.items() if outcome.is_void)
        for id in outcomes:
            del self.states[id]
        return outcomes

    def store_completed(self) -> Effects[None]:
        """Store the results that are ready. Another thread may call this, because it leaves the states unchanged."""
        if (ids := self._file.list_queued()) and not self._has_test_broker():
            states = yield from client_call(self._app, Client.states, ids)
            completed = [id for id, state in zip(ids, states, strict=True) if state == "completed"]
            outcomes = yield from self._get_outcomes(completed)
            self._file.finish(outcome.row for outcome in outcomes.values() if outcome.error is None)

    def revive(self, ids: list[str]) -> Effects[list[str]]:
        """Take back and return those of the failed tasks that an operator has retried."""
        outcomes = yield from self._get_outcomes(ids)
        revived = [id for id in ids if id not in outcomes or outcomes[id].error is None]
        self.states |= dict.fromkeys(revived, "pending")
        return revived

    def load(self) -> Effects[None]:
        """Take the tasks from the file, which is right wherever an interrupt or a crash has occurred."""
        self.states = dict.fromkeys(self._file.list_queued())
        if self.states:
            # This write has no effect, but later reads reflect all writes before it, such as an interrupted submission.
            yield client_call(self._app, Client.cancel_many, self._app.client.new_ids(1))
            yield from self._read_states()

    def cancel_queued(self) -> Effects[list[str]]:
        """Cancel the tasks that have no work to lose, and return their IDs."""
        infos = yield from self._get_histories(id for id, state in self.states.items() if state in _QUEUED)
        ids = [id for id, info in infos.items() if not _has_progress(info)]
        if ids:
            # A cancellation would interrupt a task that has just started, whereas postponing it fails harmlessly.
            yield client_call(self._app, Client._try_postpone, ids, HOLD_S)
            yield from self._read_states()
            ids = [id for id in ids if self.states[id] in _QUEUED]
            for change in (yield from client_call(self._app, Client.cancel_many, ids, grace=HOLD_S)):
                if change.error is not None and not isinstance(change.error, NotFound):
                    raise change.error
        return ids

    def _has_test_broker(self) -> bool:
        return self._app.has_client_override and not isinstance(self._app.client._clock, SteadyClock)

    def _read_states(self) -> Effects[None]:
        if ids := [*self.states]:
            self.states = dict(zip(ids, (yield from client_call(self._app, Client.states, ids)), strict=True))

    def _get_outcomes(self, ids: list[str]) -> Effects[dict[str, Outcome]]:
        """Return the outcomes of those of the tasks that are finished or deleted."""
        watch, finished = Watch([to_bytes("id", id) for id in ids], parts=PART_RESULT), []
        while watch.ids and (watch.has_more or not watch.has_started):
            finished += yield from client_call(self._app, Client._wait_any, watch, 0)
        found: dict[str, UndecodedTask | None] = {
            to_text(id): UndecodedTask(view, index) for id, view, index in finished if view is not None
        }
        found.update((yield from self._get([to_text(task.id) for task in finished if task.view is None], PART_RESULT)))
        tasks = [(id, found[id]) for id in ids if id in found]
        return {id: outcome for id, task in tasks if (outcome := _to_outcome(id, task)) is not None}

    def _get_histories(self, ids: Iterable[str]) -> Effects[dict[str, TaskInfo]]:
        """Return those of the tasks that still exist."""
        tasks = yield from self._get(list(ids), PART_HISTORY)
        return {id: decode.task_info(*task) for id, task in tasks if task is not None}

    def _get(self, ids: list[str], parts: int) -> Effects[Iterable[tuple[str, UndecodedTask | None]]]:
        tasks = (yield from client_call(self._app, Client._get_many, ids, parts)) if ids else []
        return zip(ids, tasks, strict=True)


def _has_progress(info: TaskInfo) -> bool:
    """Return whether a task has stored steps, or has returned a workflow."""
    return info.durable_status is not None or any(attempt.outcome == "followed" for attempt in info.history)


def _is_continuing(info: TaskInfo) -> bool:
    is_dormant = info.durable_status in ("sleeping", "approval", "paused")
    return info.ended or (_has_progress(info) and not is_dormant)  # An ended task must still be collected.


def _to_outcome(id: str, task: UndecodedTask | None) -> Outcome | None:
    """Return None for an unfinished task."""
    if task is not None:
        if state_name(task.view["state"]) != "completed":
            info = decode.task_info(*task)
            error = outcome_error(info) if info.ended else None
            return None if error is None else Outcome.of_error(id, error, is_void=info.state == "cancelled")
        if (result := task.view.get("result")) is not None:
            return Outcome(Row(id, result, task.view.get("result_content_type")))
    message = f"task {id} or its result was deleted before it was read. Check `result_ttl` and the retention."
    return Outcome.of_error(id, NotFound(message), is_void=task is None)


def to_remote(error: TqError) -> RemoteError:
    return getattr(error, "remote", None) or RemoteError(f"tq.{type(error).__name__}", error.message, "")
