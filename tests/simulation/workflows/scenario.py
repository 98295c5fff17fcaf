"""Plays a case on a test broker as a user would, and lets the oracle check what happens."""

import contextvars
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from tests.simulation.workflows.bystanders import Bystanders
from tests.simulation.workflows.cases import LEASE_S, Action, Case
from tests.simulation.workflows.evaluation import Outcome, format_value
from tests.simulation.workflows.exceptions import is_named_by_a_retry, may_share_its_id
from tests.simulation.workflows.history import History
from tests.simulation.workflows.oracle import Oracle, Violation
from tests.simulation.workflows.program import OTHERS, PARENTS, PARTS, UNSUCCESSFUL, Program
from tq import Backpressure, ClientMiddleware, InvalidState, NotInHandler, QueueFull, WaitTimeout, current, limits
from tq.client.models import TaskInfo
from tq.testing import MemoryBroker, memory_broker

SLOTS = 3
FOREVER_S = 4000  # An open group is abandoned after an hour.
QUEUE_LENGTH_MAX = 2
FINAL_RETRIES_MAX = 8
CRASHES_MAX = 2  # A third crash can make a task dead.


class Report(NamedTuple):
    violation: Violation | None  # Only the first, because the others are usually its consequences.
    log: list[str]


def play(case: Case) -> Report:
    # The oracle replaces the test broker's final checks, which follow the broker's own rules.
    with pytest.MonkeyPatch.context() as patch, memory_broker(lease=LEASE_S, check=False) as broker:
        if case.tasks_per_request:  # Small requests make a workflow of a few tasks behave like one of several thousand.
            # The same limit applies to step records, of which a worker sends several at a time.
            patch.setattr("tq.broker.handlers.workers.limits", SimpleNamespace(**vars(limits)))
            patch.setattr(limits, "BATCH_TASKS_MAX", case.tasks_per_request)
            patch.setattr(limits, "DEPENDENTS_SLICE", limits.GROUP_WORK_COST * case.tasks_per_request)
        return _Scenario(case, broker).play()


def _summarize(error: Exception) -> str:
    """Return the error's class and cause, without the traceback from the worker."""
    remote = getattr(error, "remote", None)
    cause = f"{remote.type}: {remote.message}" if remote else str(error)
    first_line = cause.partition("\n")[0]
    return f"{type(error).__name__} ({first_line})"


class _Scenario(ClientMiddleware):
    def __init__(self, case: Case, broker: MemoryBroker) -> None:
        self._case, self._broker, self._client = case, broker, broker.client
        start = broker.now
        self._history = History(case, lambda: (broker.now - start).total_seconds(), self._list_stopping)
        self._oracle = Oracle(self._history)
        self._program = Program(case, self._history, self._oracle, start)
        self._bystanders = Bystanders(self._program, self._history, self._oracle)
        self._tasks_from_parents = self._crashes = 0

    def play(self) -> Report:
        with self._program.app.use(self._broker.new_client(middleware=[self])), self._reporting_errors():
            self._user_context = contextvars.copy_context()  # Lets the user act in the middle of a task's attempt.
            self._play()
        return Report(next(iter(self._oracle.violations), None), list(self._history.log))

    @contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001  # - any exception is a finding
            self._history.note(traceback.format_exc())
            self._oracle.report(f"unexpected {type(error).__name__}", _summarize(error))

    def _play(self) -> None:
        self._bystanders.submit_earlier_tasks()
        self._limit_queue(self._case.queue_length_max)
        is_accepted = self._submit()
        self._workers = {queue: self._start_worker(queue) for queue in (PARENTS, PARTS, OTHERS)}
        for action in self._case.actions if is_accepted else ():
            self._broker.advance(action.pause_s)
            self._perform(action)
        self._settle()
        self._limit_queue(None)
        for _ in range(FINAL_RETRIES_MAX if is_accepted else 0):
            if self._oracle.violations or not self._retry(self._case.finishes_by_id):
                break
            self._settle()
        self._bystanders.check()

    # ---- The workflow ---------------------------------------------------------------------------------------------

    def _submit(self) -> bool:
        """Submit the workflow, and return whether it was accepted. A rejected workflow counts as cancelled."""
        try:
            if root := self._case.root:
                self._original = self._program.task_for(root).submit(name=root.name)
            else:
                self._original = self._program.build(self._case.workflow).submit()
        except QueueFull:
            self._history.note("the submission is rejected")
            self._history.record_cancellation()
            return False
        return True

    def _handle(self, is_by_id: bool) -> Any:
        """Return the original handle, or the one that another process would get from the saved ID."""
        root = self._case.root
        if not is_by_id or (root and root.way == "awaits") or may_share_its_id(self._case.workflow):
            return self._original
        handle = self._program.app.workflow(self._original.id)
        handle.progress()
        return handle

    def _cancel(self, is_by_id: bool) -> None:
        if self._original.status().ended:
            return
        self._disturb(PARENTS, PARTS)
        self._history.note("cancel")
        if self._history.cancelled_s is None:  # A second cancellation does not change a cleanup that has begun.
            self._history.is_cancelled_by_id = is_by_id
        self._history.record_cancellation()
        self._history.completed_at_cancellation = self._list_completed()
        self._handle(is_by_id).cancel()

    def _retry(self, is_by_id: bool) -> bool:
        """Retry the workflow if it has finished unsuccessfully, and return whether that was the case."""
        unfinished, status = self._tasks("live"), self._original.status()
        if not unfinished:
            self._check_end(status, is_by_id)
        if not status.ended or status.state == "completed":
            return False
        history, before = self._history, (self._history.cancelled_s, self._history.failed)
        history.note(f"retry the {status.state} workflow")
        self._oracle.expect_resumption(self._list_completed())
        try:
            self._request_retry(self._handle(is_by_id))
        except InvalidState as error:
            history.note("the retry is rejected")
            history.cancelled_s, history.failed = before
            self._oracle.forget_resumption()
            # The user can wait for the parts that are still stopping, and must retry a withdrawn part by its ID.
            if not unfinished and not history.withdrawn:
                self._oracle.report("rejected retry", _summarize(error))
        return True

    def _request_retry(self, handle: Any) -> None:
        """Retry the workflow. Its tasks with the order key may have been overtaken, by the rival or by each other."""
        tasks = list(self._client.list_all(oldest_first=True))
        overtaken = [task for task in tasks if self._client.explain(task.id).facts.get("is_overtaken")]
        if not overtaken:
            handle.retry()
            return
        # The override of a handle does not reach the workflows that its tasks have returned or awaited.
        has_dead_parent = any(task.type.endswith("parent") and task.state == "dead" for task in tasks)
        children = [task for task in overtaken if has_dead_parent and task.type == "part" and task.state == "dead"]
        for child in children:
            self._client.retry(child.id, out_of_order=True)
        for (
            member
        ) in children:  # Its groups have resumed, so the retry of the workflow would skip their other failures.
            while member.group:
                member = self._client.get(member.group)
                with suppress(InvalidState):
                    self._client.retry(member.id)
        with suppress(InvalidState) if children else nullcontext():
            handle.retry(out_of_order=True)

    def _check_end(self, status: TaskInfo, is_by_id: bool) -> None:
        try:
            result = format_value(self._handle(is_by_id).result(timeout=1))
        except UNSUCCESSFUL as error:
            self._oracle.check_end(status.state, Outcome.FAILED, _summarize(error))
        else:
            self._oracle.check_end(status.state, result)

    def _settle(self) -> None:
        try:
            self._broker.run_until_done(FOREVER_S)
        except WaitTimeout:
            unfinished = self._tasks("live")
            tasks = ", ".join(f"{task.tags[0] if task.tags else task.type} is {task.state}" for task in unfinished)
            self._oracle.report("stuck", f"after {FOREVER_S} s, {tasks}")

    def _list_stopping(self) -> set[str]:
        return {name for task in self._tasks("running") if task.cancelling for name in task.tags}

    def _list_completed(self) -> set[str]:
        return {name for task in self._tasks("completed") for name in task.tags}

    def _tasks(self, state: str) -> list[TaskInfo]:
        return list(self._client.list_all(state=state))

    # ---- Disturbances ---------------------------------------------------------------------------------------------

    def _perform(self, action: Action) -> None:
        match action.verb:
            case "cancel":
                self._cancel(action.is_by_id)
            case "retry":
                self._retry(action.is_by_id)
            case "cancel a running part":
                self._cancel_running_part()
            case "crash the parents' worker":
                self._crash(PARENTS)
            case "crash the parts' worker":
                self._crash(PARTS)
            case "limit the queues":
                self._limit_queue(QUEUE_LENGTH_MAX)
            case "lift the limit":
                self._limit_queue(None)
            case "submit a second workflow":
                self._bystanders.submit_second_workflows()
            case "submit a reversed group":
                self._bystanders.submit_reversed_group()
            case "submit a task with the order key":
                self._bystanders.submit_rival()

    def after_submit(self, spec: Any, submitted: Any) -> None:
        """Interrupt a parent's attempt in the middle of its submission, if the case asks for that."""
        if submitted.error is None:
            self._history.submitted.update(spec.tags or ())
        try:
            attempt = current()
        except NotInHandler:  # The client is submitting.
            return
        self._tasks_from_parents += 1
        interruption = self._case.interruption
        if interruption is None or interruption.after_tasks != self._tasks_from_parents:
            return
        attempt.wait_cancelled(interruption.pause_s)
        match interruption.event:
            # The test broker runs `def` tasks in one thread, so an outer parent could not react to the cancellation.
            case "cancel" if sum(task.queue == PARENTS for task in self._tasks("running")) == 1:
                with self._reporting_errors():
                    self._user_context.run(self._cancel, self._case.finishes_by_id)
            case "crash":
                self._crash(PARENTS)
            case "raise":
                (name,) = self._client.get(attempt.id).tags
                self._history.note(f"the submission of {name} raises an error")
                self._history.interrupted.add(name)
                self._history.unreported.add(name)
                if attempt.attempt >= self._case.parent_attempts:
                    self._history.record_failure(name)
                raise Backpressure("the broker is overloaded")

    def _cancel_running_part(self) -> None:
        """Cancel one part by its own ID. For the workflow, this is a failure of that part."""
        for run in self._history.running:
            if not (run.call.is_shared or run.is_disturbed or run.call.name in self._history.handlers):
                self._history.note(f"cancel {run.call.name}")
                self._history.record_failure(run.call.name)
                if not is_named_by_a_retry(self._case.workflow, run.call):
                    self._history.withdrawn.add(run.call.name)
                run.is_disturbed = True
                self._client.cancel(run.task_id)
                return

    def _crash(self, queue: str) -> None:
        if self._crashes == CRASHES_MAX:
            return
        self._crashes += 1
        self._history.unreported |= self._disturb(queue)
        self._history.note(f"the worker of the {queue} crashes")
        crashed, self._workers[queue] = self._workers[queue], self._start_worker(queue)
        crashed.kill()

    def _disturb(self, *queues: str) -> set[str]:
        """Record that the attempts in some queues may end without reporting their outcomes, and return their calls."""
        running = {task.id for task in self._tasks("running") if task.queue in queues}
        runs = [run for run in self._history.runs if run.task_id in running]
        for run in runs:
            run.is_disturbed = True
        self._history.interrupted.update(run.call.name for run in runs if run.call.body)
        return {run.call.name for run in runs}

    def _start_worker(self, queue: str) -> Any:
        return self._broker.worker(self._program.app, queues=[queue], concurrency=SLOTS)

    def _limit_queue(self, length_max: int | None) -> None:
        if length_max is not None or self._program.is_queue_limited:
            self._history.note(f"max_length={length_max}")
            self._program.is_queue_limited = length_max is not None
            for queue in (PARENTS, PARTS):
                self._client.set_queue(queue, max_length=length_max)
