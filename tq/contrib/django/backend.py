"""``TqBackend``, which runs the tasks of Django's task framework on a tq cluster."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any, Final

from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone

from tq.app.options import check_names
from tq.client.specs import TaskSpec
from tq.contrib.django import task_options
from tq.contrib.django.framework import backends_base, base, exceptions, signals
from tq.contrib.django.handlers import DjangoApp
from tq.contrib.django.results import build_task_result, get_enqueue_time
from tq.contrib.django.task_encoding import JSON, build_headers, to_json, translate_priority
from tq.contrib.django.transaction_hooks import submit_after_commit
from tq.errors import InvalidRequest, NotFound, TqError

APP_OPTIONS: Final = frozenset({"brokers", "api_key", "tls", "ca_file", "insecure", "timeout", "reach"})
BACKEND_OPTIONS: Final = APP_OPTIONS | {"enqueue_on_commit", "task"}

_APPS: Final[dict[str, tuple[Any, DjangoApp]]] = {}
"""By alias, with the settings that it was made of. Django makes a backend for each
thread, and they share a connection."""


Base: Any = backends_base.BaseTaskBackend


class TqBackend(Base):  # type: ignore[misc]
    """A backend for Django's task framework that submits tasks to a tq cluster.

    ``TASKS[alias]["OPTIONS"]`` accepts these keys:

    - ``brokers``, ``api_key``, ``tls``, ``ca_file``, ``insecure``, ``timeout`` and ``reach`` are passed to ``tq.App``.
    - ``enqueue_on_commit`` delays a task enqueued inside a transaction until the commit. Defaults to False.
    - ``task`` is a dictionary of default tq options. ``tq.contrib.django.options`` overrides them for one task.

    Attributes:
        app: The ``tq.App`` that holds the tasks. Use it in tests and for features that Django's interface lacks.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        self._enqueue_on_commit = bool(self.options.get("enqueue_on_commit", False))
        self.app = self._get_app()

    def _get_app(self) -> DjangoApp:
        made_of = (self.queues, self.options)
        known, work = _APPS.get(self.alias, (None, None))
        if work is None or known != made_of:
            where = f"TASKS[{self.alias!r}]['OPTIONS']"
            for_tasks = self.options.get("task", {})
            try:
                check_names(where, self.options, BACKEND_OPTIONS)
                task_options.validate_options(f"{where}['task']", for_tasks)
            except (TypeError, TqError) as error:
                raise ImproperlyConfigured(str(error)) from error
            of_app = {name: value for name, value in self.options.items() if name in APP_OPTIONS}
            work = DjangoApp(self.alias, self.queues, for_tasks, **of_app)
            _APPS[self.alias] = made_of, work
        return work

    def enqueue(self, task: Any, args: Iterable[Any], kwargs: Mapping[str, Any]) -> Any:
        """Submit a call of ``task`` and return its Django ``TaskResult``.

        Raises:
            InvalidTask: The task is not valid for this backend.
            TypeError: An argument has a type that cannot be serialized.
            ValueError: An argument has a value that cannot be serialized.
            TqError: The cluster did not accept the task.
        """
        self.validate_task(task)
        id = self.app.client.new_ids(1)[0]
        result = base.TaskResult(
            task=task,
            id=id,
            status=base.TaskResultStatus.READY,
            enqueued_at=get_enqueue_time(id),
            started_at=None,
            finished_at=None,
            last_attempted_at=None,
            args=list(args),
            kwargs=dict(kwargs),
            backend=self.alias,
            errors=[],
            worker_ids=[],
        )
        spec = TaskSpec(
            task.module_path,
            to_json({"args": result.args, "kwargs": result.kwargs}),
            queue=task.queue_name,
            priority=translate_priority(task),
            not_before=_make_aware(task.run_after),
            headers=build_headers(task),
            content_type=JSON,
            id=id,
            **task_options.build_spec_fields(self.app.get_task_options(task), tuple(result.args), result.kwargs),
        )

        def submit() -> Any:
            submitted = self.app.client.submit_spec(spec)
            if submitted.id != id:  # a task with its unique key is there already
                return self.get_result(submitted.id)
            signals.task_enqueued.send(type(self), task_result=result)
            return result

        if self._enqueue_on_commit:
            submit_after_commit(submit)
            return result
        return submit()

    def get_result(self, result_id: str) -> Any:
        """Return the ``TaskResult`` for a task ID. Raises ``TaskResultDoesNotExist`` if there is no such task."""
        try:
            info = self.app.client.get(result_id)
        except (NotFound, InvalidRequest) as error:
            raise exceptions.TaskResultDoesNotExist(result_id) from error
        return build_task_result(info, self.alias)

    def check(self, **kwargs: Any) -> Iterable[checks.CheckMessage]:
        """Run Django's system checks on the backend's settings, without contacting a broker."""
        yield from super().check(**kwargs)
        try:
            _ = self.app.client
        except TqError as error:
            yield checks.Error(f"TASKS[{self.alias!r}]: {error.message}", id="tq.E001")


def _make_aware(moment: datetime | None) -> datetime | None:
    return timezone.make_aware(moment) if moment is not None and timezone.is_naive(moment) else moment
