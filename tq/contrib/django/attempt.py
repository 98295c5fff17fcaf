"""One attempt of a Django task, as Django's signals and ``TaskContext`` present it."""

import os
from collections.abc import Iterable
from traceback import format_exception
from typing import Any, Final

from django.tasks import TaskContext, TaskResultStatus, task_backends
from django.tasks.base import TaskError
from django.utils import timezone

from tq.attempt.outcomes import Result, outcome_of_result
from tq.contrib.django.results import get_enqueue_time
from tq.contrib.django.task_encoding import apply_submit_options, create_result, set_frozen_fields
from tq.model.enums import FAIL
from tq.util.credentials import mask_headers
from tq.worker.context import AttemptContext
from tq.worker.middleware import is_suspended

WORKER_NAME_VARIABLE: Final = "TQ_DJANGO_WORKER"
"""The environment variable through which child processes learn the worker's name."""


class Attempt:
    """A running attempt and its ``TaskResult``, whose ``refresh()`` fetches the details of earlier attempts."""

    def __init__(
        self, task: Any, alias: str, context: AttemptContext, args: Iterable[Any], kwargs: dict[str, Any]
    ) -> None:
        self.context = context
        # `context.attempt` starts at 1 and does not count the attempts whose worker crashed.
        earlier_attempts = context.attempt + context.crashes - 1
        now = timezone.now()
        self.result = create_result(
            task=apply_submit_options(task, alias, context.queue, context.headers),
            id=context.id,
            status=TaskResultStatus.RUNNING,
            enqueued_at=get_enqueue_time(context.id) or now,
            started_at=None if earlier_attempts else now,
            finished_at=None,
            last_attempted_at=now,
            args=args,
            kwargs=kwargs,
            backend=alias,
            errors=[],
            # Django counts attempts by the length of this list.
            worker_ids=[""] * earlier_attempts + [os.environ.get(WORKER_NAME_VARIABLE, "")],
        )
        self._sender = type(task_backends[alias])
        self._is_dry_run = context.step_log is not None and context.step_log.is_dry_run

    def call(self) -> Any:
        """Call the task's function."""
        result = self.result
        context = [TaskContext(task_result=result)] if result.task.takes_context else []
        return result.task.func(*context, *result.args, **result.kwargs)

    def send(self, signal: Any) -> None:
        if not self._is_dry_run:
            signal.send_robust(self._sender, task_result=self.result)

    async def asend(self, signal: Any) -> None:
        if not self._is_dry_run:
            await signal.asend_robust(self._sender, task_result=self.result)

    def finish_with_value(self, value: Any, encoded: Result) -> bool:
        """Record the function's return value, and return whether the caller must send ``task_finished``."""
        # Only the broker can tell whether the result of an interrupted attempt still counts. See `LateSignals`.
        if self.context.cancelled or outcome_of_result("", encoded).kind == FAIL or not claim_signal(self.context):
            return False
        set_frozen_fields(
            self.result, status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now(), _return_value=value
        )
        return True

    def finish_with_error(self, error: BaseException) -> bool:
        """Record the function's error if it is final, and return whether the caller must send ``task_finished``."""
        context = self.context
        if context.lost or is_suspended(context) or context.will_retry(error) or not claim_signal(context):
            return False
        self.fail(
            f"{type(error).__module__}.{type(error).__qualname__}", "".join(map(mask_headers, format_exception(error)))
        )
        return True

    def fail(self, exception_path: str, traceback: str) -> None:
        self.result.errors.append(TaskError(exception_class_path=exception_path, traceback=traceback))
        set_frozen_fields(self.result, status=TaskResultStatus.FAILED, finished_at=timezone.now())


def claim_signal(context: AttemptContext) -> bool:
    """Return True to only the first caller for an attempt, which is then responsible for ``task_finished``.

    The claim is kept among the attempt's observed errors, which a child process passes on to its worker. There is no
    lock, because an interrupted handler could leave it locked.
    """
    claims, own = context.side_state.observed_errors, (-1, context.type)
    claims.append(own)
    return claims[claims.index(own)] is own
