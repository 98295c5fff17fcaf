"""The ``App`` of a ``TASKS`` backend, in which each Django task is an ordinary task."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from typing import Any, Final, TypeVar, Unpack

from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed

from tq.app.app import App
from tq.app.crons import CronOptions
from tq.app.task import AsyncTask, BoundTask, ModuleLevelTask, Task
from tq.client.sync_client import Client
from tq.contrib.django import discovery, task_options
from tq.contrib.django.attempt import WORKER_NAME_VARIABLE
from tq.contrib.django.backend_options import BACKEND_OPTIONS, build_settings
from tq.contrib.django.commit_outbox import defer_submissions
from tq.contrib.django.connections import Connections
from tq.contrib.django.definition import DjangoDefinition, DjangoInvoker
from tq.contrib.django.framework import base, framework
from tq.contrib.django.late_signals import LateSignals
from tq.contrib.django.task_encoding import UNMATCHED_CALL_HEADER, build_submit_options
from tq.errors import ConfigError
from tq.model.manifest import Manifest
from tq.worker.handlers import Handlers

T = TypeVar("T")

_APPS: Final[dict[str, DjangoApp]] = {}
_LATEST_EXTRA_APPS: Final[dict[str, DjangoApp]] = {}
log: Final = logging.getLogger("tq.contrib.django")


class DjangoApp(App):
    """The app of the backend ``alias``. Modules declare tasks on it, so it outlives changes of the settings."""

    def __init__(self, alias: str) -> None:
        super().__init__()
        self.alias = alias
        self.is_configured = False
        self.has_backend = False  # Whether the current settings have created a `TqBackend`, perhaps inside another one.
        self._queues: set[str] = set()
        self._options: Mapping[str, Any] = {}

    # ---- Settings ------------------------------------------------------------------------------------

    def configure(self, queues: Iterable[str], options: Mapping[str, Any]) -> None:
        """Apply a backend's ``QUEUES`` and ``OPTIONS``. Raises ImproperlyConfigured."""
        self._queues = set(queues)
        if self.is_configured and options == self._options:
            return
        settings = build_settings(self.alias, options)
        layers = [layer for layer in settings.worker_middleware if type(layer) is not Connections]
        settings.worker_middleware = [Connections(), LateSignals(self), *layers]
        with self._lock:
            if not self.is_configured or options != self._options:  # Another thread may have been faster.
                self._copy_settings(settings)
                self._options, self.is_configured = options, True

    def has_settings(self, queues: Iterable[str], options: Mapping[str, Any]) -> bool:
        return self.is_configured and (set(queues), options) == (self._queues, self._options)

    @property
    def deduplicates_replays(self) -> bool:
        return bool(self._options.get("deduplicate_replays"))

    def _connect(self) -> Client:
        # Settings that select another backend, as for tests, must not reach whichever broker happens to be running.
        if not self.has_backend:
            raise ConfigError(
                f"cannot reach a broker, because TASKS[{self.alias!r}] is not a tq backend. In a test, use "
                '`with tq.testing.inline(app):`. Otherwise, set its BACKEND to "tq.contrib.django.TqBackend".'
            )
        return super()._connect()

    def _submission_scope(self) -> AbstractContextManager[None]:
        return defer_submissions(self) if self._options.get("submit_on_commit") else super()._submission_scope()

    # ---- Django tasks --------------------------------------------------------------------------------

    def bind(self, task: Any, args: Iterable[Any], kwargs: Mapping[str, Any]) -> BoundTask[..., Any]:
        """Return the tq task for one call of a Django task, with the options from its ``using()``."""
        adopted, options = self._adopt(task), build_submit_options(task)
        assert isinstance(adopted.definition, DjangoDefinition)
        if not adopted.definition.matches(args, kwargs):
            options["headers"][UNMATCHED_CALL_HEADER] = "1"
        return adopted.options(**options)

    def cron(self, expression: str, /, **options: Unpack[CronOptions]) -> Callable[[T], T]:
        """Like ``App.cron``, but the decorator also accepts a Django task."""
        declare = super().cron(expression, **options)

        def decorate(task: Any) -> Any:
            args, kwargs = options.get("args") or (), options.get("kwargs") or {}
            declare(self.bind(task, args, kwargs) if isinstance(task, base.Task) else task)
            return task

        return decorate

    def on_finished(self, task: Any, /, **options: Any) -> Any:
        """Like ``App.on_finished``, but ``task`` may also be a Django task."""
        return super().on_finished(self._adopt(task) if isinstance(task, base.Task) else task, **options)

    def _adopt(self, task: Any) -> ModuleLevelTask[..., Any]:
        """Return the tq task for a Django task. Register it on first use, and again after its settings have changed."""
        name = task.module_path
        options = {**self._options.get("task", {}), **getattr(task.func, "tq_options", {})}
        with self._lock:
            known = self._definitions.get(name)
            if isinstance(known, DjangoDefinition):
                if (known.task.func, known.options, known.codec) == (task.func, options, self.codec):
                    return self._tasks[name]
                hook = self._hooks.pop(name, None)
                self._unregister(name)
                if hook is not None:
                    self._hooks[name] = hook
            return self._declare_django_task(discovery.find_declared(task), options)

    def _declare_django_task(self, task: Any, options: Mapping[str, Any]) -> ModuleLevelTask[..., Any]:
        definition = DjangoDefinition(task, self.alias, self.codec, options)
        declared = task_options.to_submission_options(options, task.func, definition.parameters)
        declared["queue"] = task.queue_name
        if self._publishes_options:  # Otherwise, the manifest stays equal to that of 0.6.0.
            declared["priority"] = build_submit_options(task)["priority"]
        task_class = AsyncTask if definition.is_async else Task
        adopted: Task[..., Any] | AsyncTask[..., Any] = task_class(self, definition, declared)
        invoker = DjangoInvoker(definition, self, self.stream_publisher, is_durable=False, limits=adopted.call_limits)
        self._register(definition, invoker.arun if definition.is_async else invoker.run, definition.worker_options)
        self._tasks[definition.name] = adopted
        return adopted

    def _adopt_imported(self) -> None:
        if self.has_client_override:  # A test may import its views, and their tasks, only with its first request.
            discovery.import_task_modules()
        for task in discovery.find_imported_tasks().values():
            self._adopt(task)

    # ---- Workers -------------------------------------------------------------------------------------

    @property
    def handlers(self) -> Handlers:
        self._adopt_imported()
        snapshot = Handlers()  # A running worker must not gain the tasks that are imported later.
        for handler in super().handlers:
            snapshot.add(handler)
        return snapshot

    def _build_manifest(self, *, has_schedules: bool) -> Manifest:
        self._adopt_imported()
        return super()._build_manifest(has_schedules=has_schedules)

    @property
    def queues(self) -> list[str]:
        """The declared queues. The backend's ``QUEUES``, unless empty, replaces those of the Django tasks."""
        self._adopt_imported()
        if not self._queues:
            return super().queues
        own = {task.queue for task in self._tasks.values() if not isinstance(task.definition, DjangoDefinition)}
        return sorted(self._queues | own | {hook.queue for hook in self._hooks.values()})

    def adjust_worker_settings(self, settings: Any) -> Any:
        """Export a starting worker's name for its child processes, and warn about declarations that have no effect."""
        os.environ[WORKER_NAME_VARIABLE] = settings.name
        imported = [task for _path, task in discovery.find_globals(ModuleLevelTask)]
        if unserved := sorted({task.name for task in imported if not isinstance(task.app, DjangoApp)}):
            log.warning(
                "tq: this worker does not run the tasks of another App: %s. Declare them on `tq.contrib.django.app`, "
                "unless that App has its own `tq worker`.",
                ", ".join(unserved[:10]) + (", ..." if len(unserved) > 10 else ""),
            )
        for name, definition in self._definitions.items():
            options = definition.options if isinstance(definition, DjangoDefinition) else {}
            if options.get("retry_on") and "retry" not in options:
                log.warning(
                    "tq: `retry_on` has no effect on %s, because a Django task has only one attempt by default. Add "
                    "`retry=Retry(max_attempts=5)` to its `@options`.",
                    name,
                )
        return settings


def get_app(alias: str) -> DjangoApp:
    """Return the app of a backend. Django creates a backend for each thread, and all of them share it."""
    return _APPS.get(alias) or _APPS.setdefault(alias, DjangoApp(alias))


def find_matching_app(alias: str, queues: Iterable[str], options: Mapping[str, Any]) -> DjangoApp:
    """Return an app for a backend that ``TASKS`` does not declare, which must not reconfigure that of another one."""
    for app in (_APPS.get(alias), _LATEST_EXTRA_APPS.get(alias)):
        if app is not None and app.has_settings(queues, options):
            return app
    app = _LATEST_EXTRA_APPS[alias] = DjangoApp(alias)
    return app


def load_app(alias: str) -> DjangoApp:
    """Return the app of a backend with the current settings, even if those select another kind of backend."""
    app, backend = get_app(alias), framework.task_backends[alias]  # Creating a tq backend configures its app.
    app.has_backend |= getattr(backend, "app", None) is app  # Django may not have replaced the backend yet.
    if not app.has_backend:
        app.close()
        if not app.is_configured:
            options = framework.task_backends.settings[alias].get("OPTIONS", {})
            app.configure(backend.queues, {name: options[name] for name in options.keys() & BACKEND_OPTIONS})
    return app


def _follow_settings(setting: str, **_: Any) -> None:
    if setting == "TASKS":
        for alias in _APPS.keys() & framework.task_backends.settings.keys():
            _APPS[alias].has_backend = False
            with suppress(ImproperlyConfigured):  # Django raises it again when the backend is used.
                load_app(alias)


setting_changed.connect(_follow_settings)
