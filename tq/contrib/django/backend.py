"""``TqBackend``, which runs the tasks of Django's task framework on a tq cluster."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any, Final

from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone

from tq.app.call_limits import to_uses
from tq.app.options import check_names
from tq.client.specs import TaskSpec
from tq.contrib.django import task_options
from tq.contrib.django.framework import backends_base, base, exceptions, signals
from tq.contrib.django.handlers import DjangoApp
from tq.contrib.django.results import build_task_result, get_enqueue_time
from tq.contrib.django.task_encoding import JSON, build_headers, to_json, translate_priority
from tq.contrib.django.transaction_hooks import submit_after_commit
from tq.errors import InvalidRequest, NotFound, TqError

APP_OPTIONS: Final = frozenset(
    {"brokers", "api_key", "tls", "ca_file", "insecure", "timeout", "unreachable_timeout", "reach"}
)
BACKEND_OPTIONS: Final = APP_OPTIONS | {"enqueue_on_commit", "task"}

_APPS: Final[dict[str, tuple[Any, DjangoApp]]] = {}
"""The app for each backend alias, with the settings that it was built from.

Django creates a backend for each thread, and those backends share the app's connection.
"""


Base: Any = backends_base.BaseTaskBackend


class TqBackend(Base):  # type: ignore[misc]
    """A backend for Django's task framework that submits tasks to a tq cluster.

    ``TASKS[alias]["OPTIONS"]`` accepts these keys:

    - ``brokers``, ``api_key``, ``tls``, ``ca_file``, ``insecure``, ``timeout`` and ``unreachable_timeout`` are passed
      to ``tq.App``.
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
        # With this option, a task is submitted only if the current database transaction commits.
        self._enqueue_on_commit = bool(self.options.get("enqueue_on_commit", False))
        self.app = self._get_app()

    def _get_app(self) -> DjangoApp:
        """Return this alias's shared app, recreating it if the settings changed. Raises ImproperlyConfigured."""
        current_settings = (self.queues, self.options)
        cached_settings, app = _APPS.get(self.alias, (None, None))
        if app is None or cached_settings != current_settings:
            location = f"TASKS[{self.alias!r}]['OPTIONS']"
            task_defaults = self.options.get("task", {})
            try:
                check_names(location, self.options, BACKEND_OPTIONS)
                task_options.validate_options(f"{location}['task']", task_defaults)
            except (TypeError, TqError) as error:
                raise ImproperlyConfigured(str(error)) from error
            app_options = {name: value for name, value in self.options.items() if name in APP_OPTIONS}
            app = DjangoApp(self.alias, self.queues, task_defaults, **app_options)
            _APPS[self.alias] = current_settings, app
        return app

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
        options = self.app.get_task_options(task)
        limits = task_options.build_limits(task, options)
        spec = TaskSpec(
            task.module_path,
            to_json({"args": result.args, "kwargs": result.kwargs}),
            queue=task.queue_name,
            priority=translate_priority(task),
            not_before=_make_aware(task.run_after),
            headers=build_headers(task),
            content_type=JSON,
            id=id,
            limits=() if limits is None else to_uses(limits.bind(result.args, result.kwargs)),
            **task_options.build_spec_fields(options, tuple(result.args), result.kwargs),
        )

        def submit() -> Any:
            submitted = self.app.client.submit_spec(spec)
            if submitted.id != id:  # A task with the same unique key already exists.
                return self.get_result(submitted.id)
            signals.task_enqueued.send(type(self), task_result=result)
            return result

        # The task is submitted only if the current transaction commits, so return the result that was built in advance.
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
            # Creating the client validates the connection settings.
            _ = self.app.client
        except TqError as error:
            yield checks.Error(f"TASKS[{self.alias!r}]: {error.message}", id="tq.E001")


def _make_aware(moment: datetime | None) -> datetime | None:
    return timezone.make_aware(moment) if moment is not None and timezone.is_naive(moment) else moment
