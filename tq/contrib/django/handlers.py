"""Registers every imported Django task as a tq handler, under the dotted path of its function."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from inspect import iscoroutinefunction
from traceback import format_exception
from typing import Any, Final

import attrs
from django.utils import timezone

from tq.app.app import App
from tq.app.call_limits import CallLimits
from tq.app.declarations import require_limits
from tq.app.definition import BadArguments
from tq.app.options import make_permanence_check
from tq.client.specs import Retry
from tq.contrib.django.connections import Connections
from tq.contrib.django.framework import SUCCESSFUL, base, create_result, framework, signals
from tq.contrib.django.results import get_enqueue_time
from tq.contrib.django.task_encoding import (
    JSON,
    apply_submit_options,
    decode_arguments,
    find_imported_tasks,
    set_frozen_fields,
    to_json,
)
from tq.contrib.django.task_options import NO_RETRY, build_limits, describe
from tq.errors import InvalidRequest
from tq.model.manifest import Manifest
from tq.verdicts import Fatal, Snooze, deciding
from tq.worker.attempts.outcomes import Result
from tq.worker.context import Context
from tq.worker.handlers import GivesUp, Handlers

WORKER_NAME_VARIABLE: Final = "TQ_DJANGO_WORKER"
"""The environment variable through which child processes learn the worker's name."""


class DjangoApp(App):
    """The tq app for the Django task backend ``alias``.

    ``task_options`` are the default tq options for all tasks. A function's own options override them.
    """

    def __init__(self, alias: str, queues: Iterable[str], task_options: Mapping[str, Any], **options: Any) -> None:
        # The ``Connections`` middleware closes broken and expired database connections around each attempt.
        super().__init__(worker_middleware=[Connections()], **options)
        self._alias = alias
        self._queues = sorted(queues)
        self._task_options = task_options

    def get_task_options(self, task: Any) -> dict[str, Any]:
        """Return a Django task's tq options: the backend's defaults, overridden by the function's ``@options(...)``."""
        return {**self._task_options, **getattr(task.func, "tq_options", {})}

    @property
    def handlers(self) -> Handlers:
        """A tq handler for each Django task that has been imported so far, named by the dotted path of its function."""
        handlers = Handlers()
        for path, task in find_imported_tasks().items():
            options = self.get_task_options(task)
            # This predicate decides which errors are never retried. Without either option, no error is ruled out.
            is_permanent = make_permanence_check(options.get("retry_on"), options.get("give_up_on")) or (
                lambda _: False
            )
            # A task is not retried by default. An explicit `retry=None` selects tq's standard policy.
            retry = options.get("retry", NO_RETRY) or Retry()
            runner = TaskRunner(task, self._alias, retry, is_permanent, build_limits(task, options))
            is_async = iscoroutinefunction(task.func)
            handlers.register(
                path,
                runner.arun if is_async else runner.run,
                executor="asyncio" if is_async else options.get("executor"),
                give_up_on=runner.is_permanent_error,
                resources={},  # Django tasks receive no injected resources.
            )
        return handlers

    def _build_manifest(self, *, has_schedules: bool) -> Manifest:
        tasks = []
        for task in find_imported_tasks().values():
            options = self.get_task_options(task)
            tasks.append(describe(task, options))
            for limit in options.get("limits") or ():
                self._limits.add(limit)  # Another app may have created it.
        return attrs.evolve(super()._build_manifest(has_schedules=has_schedules), tasks=tasks)

    @property
    def queues(self) -> list[str]:
        """The backend's ``QUEUES``, or the queues of the imported tasks if the backend allows any queue."""
        return self._queues or sorted({task.queue_name for task in find_imported_tasks().values()})


class TaskRunner:
    """Runs the attempts of one Django task, and sends Django's task signals."""

    def __init__(
        self, task: Any, alias: str, retry: Retry, is_permanent: GivesUp, limits: CallLimits | None = None
    ) -> None:
        """Create the runner for a Django task of the ``TASKS`` backend ``alias``.

        ``is_permanent`` applies the task's ``retry_on`` and ``give_up_on`` options to an error.
        """
        self._task = task
        self._alias = alias
        self._retry = retry
        self._limits = limits
        self._is_permanent = is_permanent

    def run(self, payload: bytes, context: Context) -> Result:
        """Run one attempt of a Django task, send Django's task signals, and return the value as JSON.

        A failed attempt sends ``task_finished`` only if the task will not run again.
        """
        result = self._build_running_result(payload, context)
        sender = self._get_signal_sender()
        signals.task_started.send_robust(sender, task_result=result)
        try:
            data = self._record_success(result, self._task.func(*self._build_args(result), **result.kwargs))
        except BaseException as error:
            if self._record_final_failure(result, context, error):
                signals.task_finished.send_robust(sender, task_result=result)
            raise
        signals.task_finished.send_robust(sender, task_result=result)
        return Result(JSON, data)

    async def arun(self, payload: bytes, context: Context) -> Result:
        """Run one attempt of an async Django task, send Django's task signals, and return the value as JSON.

        A failed attempt sends ``task_finished`` only if the task will not run again.
        """
        result = self._build_running_result(payload, context)
        sender = self._get_signal_sender()
        await signals.task_started.asend_robust(sender, task_result=result)
        try:
            data = self._record_success(result, await self._task.func(*self._build_args(result), **result.kwargs))
        except BaseException as error:
            if self._record_final_failure(result, context, error):
                await signals.task_finished.asend_robust(sender, task_result=result)
            raise
        await signals.task_finished.asend_robust(sender, task_result=result)
        return Result(JSON, data)

    def is_permanent_error(self, error: BaseException) -> bool | str:
        """Return whether an error must not be retried. A string counts as true, and gives the reason.

        An error from serializing the return value is always permanent, because a retry would only repeat it.
        """
        # ``_record_success`` sets this attribute on such an error. Other errors follow ``retry_on`` and ``give_up_on``.
        return hasattr(error, "is_result_serialization_error") or self._is_permanent(error)

    def _get_signal_sender(self) -> type:
        return type(framework.task_backends[self._alias])

    def _build_running_result(self, payload: bytes, context: Context) -> Any:
        """Build the ``TaskResult`` for a starting attempt, without contacting the broker.

        Only the number of earlier attempts is known here. ``refresh()`` fetches their details.
        """
        try:
            args, kwargs = decode_arguments(payload)
        except InvalidRequest as error:
            raise BadArguments(error) from error
        require_limits(self._limits, context, args, kwargs)
        # ``context.attempt`` starts at 1 and does not count the attempts whose worker crashed.
        earlier_attempts = context.attempt + context.crashes - 1
        now = timezone.now()
        return create_result(
            task=apply_submit_options(self._task, self._alias, context.queue, context.headers),
            id=context.id,
            status=base.TaskResultStatus.RUNNING,
            enqueued_at=get_enqueue_time(context.id),
            started_at=None if earlier_attempts else now,
            finished_at=None,
            last_attempted_at=now,
            args=args,
            kwargs=kwargs,
            backend=self._alias,
            errors=[],
            # Django counts attempts by the length of this list. The earlier workers' names are unknown here, so they
            # are empty.
            worker_ids=[""] * earlier_attempts + [os.environ.get(WORKER_NAME_VARIABLE, "")],
        )

    def _build_args(self, result: Any) -> list[Any]:
        """Return the task function's positional arguments, which Django's ``TaskResult`` (``result``) holds.

        A task that is declared with ``takes_context`` receives a ``TaskContext`` first.
        """
        return [base.TaskContext(task_result=result), *result.args] if self._task.takes_context else result.args

    def _record_success(self, result: Any, value: Any) -> bytes:
        """Mark the result as successful and return the encoded value."""
        try:
            normalized = base.normalize_json(value)
            data = to_json(normalized)
        except (TypeError, ValueError) as error:  # A retry would return the same value, so mark the error as permanent.
            error.is_result_serialization_error = True  # type: ignore[union-attr]
            raise
        set_frozen_fields(result, status=SUCCESSFUL, finished_at=timezone.now(), _return_value=normalized)
        return data

    def _record_final_failure(self, result: Any, context: Context, error: BaseException) -> bool:
        """Mark the result as failed and return True if the task will not run again after this error.

        Returns False if this worker has lost the task's lease or the task was snoozed. It also returns False if
        attempts remain and the error can be retried.
        """
        verdict = deciding(error)  # For an exception group, this is the member that determines whether to retry.
        if context.lost or isinstance(verdict, Snooze):
            return False
        if (
            context.attempt < self._retry.max_attempts
            and not isinstance(verdict, Fatal)
            and not self.is_permanent_error(error)
        ):
            return False
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        result.errors.append(base.TaskError(exception_class_path=path, traceback="".join(format_exception(error))))
        set_frozen_fields(result, status=base.TaskResultStatus.FAILED, finished_at=timezone.now())
        return True
