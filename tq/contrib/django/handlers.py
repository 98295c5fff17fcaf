"""What a worker runs: every task of Django's that is imported, under the path of its function."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from inspect import iscoroutinefunction
from traceback import format_exception
from typing import Any, Final

from django.utils import timezone

from tq.app.app import App
from tq.app.definition import BadArguments
from tq.app.options import gives_up
from tq.client.specs import Retry
from tq.contrib.django.connections import Connections
from tq.contrib.django.framework import base, framework, signals
from tq.contrib.django.results import enqueued_at
from tq.contrib.django.task_encoding import JSON, as_submitted, change, imported_tasks, read, to_json
from tq.contrib.django.task_options import ONCE
from tq.errors import InvalidRequest
from tq.verdicts import Fatal, Snooze, deciding
from tq.worker.attempts.outcomes import Result
from tq.worker.context import Context
from tq.worker.handlers import GivesUp, Handlers

WORKER: Final = "TQ_DJANGO_WORKER"
"""The worker's name, in its environment for its child processes."""


class Work(App):
    """The tasks of a project as an app of tq, for the backend ``alias``.

    task_options: of tq, for all tasks; those of a function go before them.
    """

    def __init__(self, alias: str, queues: Iterable[str], task_options: Mapping[str, Any], **options: Any) -> None:
        super().__init__(worker_middleware=[Connections()], **options)
        self._alias = alias
        self._queues = sorted(queues)
        self._task_options = task_options

    def options_of(self, task: Any) -> dict[str, Any]:
        return {**self._task_options, **getattr(task.func, "tq_options", {})}

    @property
    def handlers(self) -> Handlers:
        """Of the tasks that are imported by now."""
        found = Handlers()
        for path, task in imported_tasks().items():
            options = self.options_of(task)
            is_permanent = gives_up(options.get("retry_on"), options.get("give_up_on")) or (lambda _: False)
            runner = Runner(task, self._alias, options.get("retry", ONCE) or Retry(), is_permanent)
            is_async = iscoroutinefunction(task.func)
            found.register(
                path,
                runner.arun if is_async else runner.run,
                executor="asyncio" if is_async else options.get("executor"),
                gives_up=runner.gives_up,
                asks={},
            )
        return found

    @property
    def queues(self) -> list[str]:
        """Those of ``TASKS``; if that allows any, those that tasks name."""
        return self._queues or sorted({task.queue_name for task in imported_tasks().values()})


class Runner:
    """Runs attempts of one task, and tells Django's signals."""

    def __init__(self, task: Any, alias: str, retry: Retry, is_permanent: GivesUp) -> None:
        self._task = task
        self._alias = alias
        self._retry = retry
        self._is_permanent = is_permanent

    def run(self, payload: bytes, context: Context) -> Result:
        result = self._begin(payload, context)
        sender = self._sender()
        signals.task_started.send_robust(sender, task_result=result)
        try:
            data = self._completed(result, self._task.func(*self._args(result), **result.kwargs))
        except BaseException as error:
            if self._ends(result, context, error):
                signals.task_finished.send_robust(sender, task_result=result)
            raise
        signals.task_finished.send_robust(sender, task_result=result)
        return Result(JSON, data)

    async def arun(self, payload: bytes, context: Context) -> Result:
        result = self._begin(payload, context)
        sender = self._sender()
        await signals.task_started.asend_robust(sender, task_result=result)
        try:
            data = self._completed(result, await self._task.func(*self._args(result), **result.kwargs))
        except BaseException as error:
            if self._ends(result, context, error):
                await signals.task_finished.asend_robust(sender, task_result=result)
            raise
        await signals.task_finished.asend_robust(sender, task_result=result)
        return Result(JSON, data)

    def gives_up(self, error: BaseException) -> bool | str:
        return hasattr(error, "is_of_result") or self._is_permanent(error)

    def _sender(self) -> type:
        return type(framework.task_backends[self._alias])

    def _begin(self, payload: bytes, context: Context) -> Any:
        """What is known here. Of earlier attempts that is their number; ``refresh()`` asks the cluster for the rest."""
        try:
            args, kwargs = read(payload)
        except InvalidRequest as error:
            raise BadArguments(error) from error
        before = context.attempt + context.crashes - 1
        now = timezone.now()
        return base.TaskResult(
            task=as_submitted(self._task, self._alias, context.queue, context.headers),
            id=context.id,
            status=base.TaskResultStatus.RUNNING,
            enqueued_at=enqueued_at(context.id),
            started_at=None if before else now,
            finished_at=None,
            last_attempted_at=now,
            args=args,
            kwargs=kwargs,
            backend=self._alias,
            errors=[],
            worker_ids=[""] * before + [os.environ.get(WORKER, "")],
        )

    def _args(self, result: Any) -> list[Any]:
        return [base.TaskContext(task_result=result), *result.args] if self._task.takes_context else result.args

    def _completed(self, result: Any, value: Any) -> bytes:
        try:
            plain = base.normalize_json(value)
            data = to_json(plain)
        except (TypeError, ValueError) as error:  # another attempt would return the same
            error.is_of_result = True  # type: ignore[union-attr]
            raise
        change(result, status=base.TaskResultStatus.SUCCESSFUL, finished_at=timezone.now(), _return_value=plain)
        return data

    def _ends(self, result: Any, context: Context, error: BaseException) -> bool:
        """Whether this was the last attempt."""
        told = deciding(error)
        if context.lost or isinstance(told, Snooze):
            return False
        if context.attempt < self._retry.max_attempts and not isinstance(told, Fatal) and not self.gives_up(error):
            return False
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        result.errors.append(base.TaskError(exception_class_path=path, traceback="".join(format_exception(error))))
        change(result, status=base.TaskResultStatus.FAILED, finished_at=timezone.now())
        return True
