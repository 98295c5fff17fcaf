"""``TqBackend``, which runs the tasks of Django's task framework on a tq cluster."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from datetime import datetime
from functools import cache
from typing import Any, Final

from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.utils import timezone

from tq.app.call_limits import to_uses
from tq.app.options import check_names
from tq.client.operations.outbox import current_outbox
from tq.client.specs import TaskSpec
from tq.contrib.django import task_options
from tq.contrib.django.framework import backends_base, base, create_result, exceptions, signals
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
    - ``enqueue_on_commit`` delays a task enqueued inside a transaction until the commit. If it is not set, the task
      is submitted immediately, and the first such task logs a warning.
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
        result = create_result(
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

        # Inside a transaction, the submission comes later, so the caller gets the result that was built in advance.
        if self._waits_for_commit(task):
            results = [result]
            submit_after_commit(lambda: results.append(submit()))
            return results[-1]
        return submit()

    def _waits_for_commit(self, task: Any) -> bool:
        """Return whether to submit a task only after the commit, and warn if the settings leave that open."""
        # django-tasks 0.9 has its own option of this name, on both the task and the backend.
        name = "enqueue_on_commit"
        for choice in (getattr(task, name, None), self.options.get(name), getattr(self, name, None)):
            if choice is not None:
                return bool(choice)
        is_in_transaction = any(each.in_atomic_block for each in connections.all(initialized_only=True))
        if is_in_transaction and current_outbox() is None:
            _warn_once_about_transaction(self.alias)
        return False

    def save_metadata(self, result_id: str, metadata: dict[str, Any]) -> None:
        """Reject task metadata, which only django-tasks 0.11 has."""
        raise NotImplementedError("tq does not store task metadata. Report progress with `tq.current().progress()`")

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


@cache
def _warn_once_about_transaction(alias: str) -> None:
    logging.getLogger(__name__).warning(
        "tq: a task was enqueued inside a transaction, so it may start before the data is committed. Set "
        "TASKS[%r]['OPTIONS']['enqueue_on_commit'] to True, or to False if that is intended",
        alias,
    )


def _make_aware(moment: datetime | None) -> datetime | None:
    return timezone.make_aware(moment) if moment is not None and timezone.is_naive(moment) else moment
