"""The user's program: an app whose tasks record their runs, and the translation of expressions into its workflows."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import Any

import trio

from tests.simulation.workflows.cases import Case
from tests.simulation.workflows.evaluation import result_of
from tests.simulation.workflows.expressions import Call, Chain, Group
from tests.simulation.workflows.history import History, Run
from tests.simulation.workflows.oracle import Oracle
from tq import (
    App,
    Conflict,
    Fatal,
    RemoteError,
    Retry,
    TaskCancelled,
    TaskFailed,
    TaskSkipped,
    Workflow,
    current,
    group,
)

PARENTS, PARTS, OTHERS = "parents", "parts", "others"  # The queues, which have one worker each.
ORDER_KEY = "customer"
RIVAL_S = 3
UNSUCCESSFUL = (TaskFailed, TaskCancelled, TaskSkipped)

# The errors of a "keep" group can be part of a result only if its type includes them, at each level of nesting.
Item = str | RemoteError
Value = Item | list[Item | list[Item | list[Item]]]


class Program:
    def __init__(self, case: Case, history: History, oracle: Oracle, start: datetime) -> None:
        self._history, self._oracle, self._start = history, oracle, start
        self._failures = Counter[str]()
        self._is_rival_running = False
        self.is_queue_limited = False
        self.app = app = App(runtime="asyncio")
        retry = Retry(max_attempts=case.parent_attempts, backoff_base=2)
        parent_options = {"queue": PARENTS, "retry": retry}

        @app.task(name="part", queue=PARTS, runtime="trio", retry=retry)
        async def part(argument: Value | None = None, *, name: str) -> str:
            call = history.calls[name]
            with self._running(call, argument):
                with trio.CancelScope(shield=call.is_stubborn):
                    await trio.sleep(call.seconds)
                self._fail_if_broken(call)
            return result_of(name, argument)

        def is_unwinding() -> bool:
            return current().step_log is not None and current().step_log.is_unwinding

        def plan(argument: Value | None = None, *, name: str) -> Value | Workflow[Value]:
            call = history.calls[name]
            if is_unwinding():  # This replay only looks for open blocks, and cannot start anything.
                workflow = self.build(call.body)
                return workflow.result() if call.way == "awaits" else workflow
            with self._running(call, argument):
                self._fail_if_broken(call)
            if self.is_queue_limited:  # The submission may be rejected, in this attempt and in all the others.
                history.interrupted.add(name)
                history.unreported.add(name)
                history.record_failure(name)
            workflow = self.build(call.body)
            try:
                return workflow.result() if call.way == "awaits" else workflow
            except Conflict:
                history.note(f"the submission of {name} is rejected")
                history.unreported.add(name)
                raise

        # An order key applies within one queue.
        @app.task(name="rival", queue=PARENTS, order_key=ORDER_KEY, runtime="trio", retry=retry)
        async def rival() -> str:
            history.note("the task with the order key starts")
            for run in history.running:
                if not run.is_disturbed:
                    oracle.check_overlap(run.call)
            self._is_rival_running = True
            try:
                await trio.sleep(RIVAL_S)
            finally:
                self._is_rival_running = False
            return "rival"

        @app.task(name="echo", queue=OTHERS)
        def echo(value: str) -> str:
            return value

        self.rival, self.echo, self._part = rival, echo, part
        self._plain_parent = app.task(name="plain parent", **parent_options)(plan)
        self._durable_parent = app.durable_task(name="durable parent", **parent_options)(plan)

    def build(self, chain: Chain) -> Workflow[Any]:
        workflow = None
        for step in chain.steps:
            if workflow is None:
                workflow = self._prepare(step.work)
            elif isinstance(step.work, Group) or step.is_prepared:
                workflow = workflow.then(self._prepare(step.work))
            else:
                workflow = workflow.then(self.task_for(step.work), name=step.work.name)
            if step.handler:
                workflow = workflow.on_failure(self.task_for(step.handler), name=step.handler.name)
        return workflow

    def task_for(self, call: Call) -> Any:
        """Return the call's task with its options. The only tag is the call's name."""
        task = (
            self._part if call.body is None else self._plain_parent if call.way == "returns" else self._durable_parent
        )
        key = {call.key: ORDER_KEY if call.key == "order_key" else call.name} if call.key else {}
        start = {"not_before": self._start + timedelta(seconds=call.not_before_s)} if call.not_before_s else {}
        return task.options(tags=[call.name], **key, **start)

    def _prepare(self, work: Call | Group) -> Workflow[Any]:
        if isinstance(work, Group):
            return group(map(self.build, work.members), failed=work.failed)
        return self.task_for(work).task(name=work.name)

    @contextmanager
    def _running(self, call: Call, argument: object) -> Iterator[None]:
        history = self._history
        history.note(f"{result_of(call.name, argument)} starts as task ...{current().id[-4:]}")
        self._oracle.check_start(call, argument)
        if self._is_rival_running:
            self._oracle.check_overlap(call)
        run = Run(call, current().id)
        history.runs.append(run)
        try:
            yield
            run.has_succeeded = True
        except trio.Cancelled:  # A cancellation can arrive long after the call, for example when a lease expires.
            run.is_disturbed = True
            raise
        finally:
            run.is_running = False
            if call.body is None or not run.has_succeeded:
                history.note(f"{call.name} {'succeeds' if run.has_succeeded else 'fails or is stopped'}")

    def _fail_if_broken(self, call: Call) -> None:
        if self._failures[call.name] < call.failures:
            self._failures[call.name] += 1
            self._history.record_failure(call.name)
            raise Fatal(f"{call.name} is broken")
