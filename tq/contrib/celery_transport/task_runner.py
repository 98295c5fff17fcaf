"""Runs Celery tasks in tq's own worker, for ``tq worker --celery shop.celery:app``.

Celery's tracer (``celery.app.trace``) still handles each task's request, retries, callbacks, chords and results. tq
handles leases, graceful shutdown, cancellation and restarts. A task therefore runs at least once, as with
``task_acks_late``, and ``ping`` and ``revoke`` are the only supported remote control commands.

The worker imports this module, which finds the app through an environment variable. Tasks run in forks of Celery's main
process (``main_process.py``).
"""

import logging
import os
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import attrs
from billiard.einfo import ExceptionInfo
from celery import signals
from celery.app.trace import fast_trace_task
from celery.app.utils import find_app
from celery.exceptions import Ignore, Reject, Retry
from celery.utils.nodenames import default_nodename, host_format
from celery.worker.request import Request

from tq.client.sync_client import Client
from tq.contrib.celery_clients import PINS, get_broker_access
from tq.contrib.celery_transport import marks, scheduled_runs
from tq.contrib.celery_transport.consumer import RETRY_S, list_notice_types
from tq.contrib.celery_transport.continuations import exempt_continuations
from tq.contrib.celery_transport.endings import Ending, read_notice, record_ending
from tq.contrib.celery_transport.main_process import MainProcess, WorkerLifecycle
from tq.contrib.celery_transport.messages import DECODING_ERRORS, MalformedMessageError, decode_message, load_message
from tq.contrib.celery_transport.request import check_request, unwrap_error
from tq.contrib.celery_transport.revoke import terminate_running
from tq.contrib.celery_transport.time_limits import TimeLimits
from tq.contrib.celery_transport.worker_hooks import is_revocation
from tq.errors import ConfigError, TqError
from tq.model.notices import NOTICE_QUEUE
from tq.protocol.addresses import parse_ca, with_access_of
from tq.protocol.outcomes import build_failure
from tq.verdicts import Snooze, Stopped
from tq.worker.attempts.failure import Failure
from tq.worker.context import AttemptContext
from tq.worker.handlers import Handlers
from tq.worker.middleware import Observer
from tq.worker.process_state import telemetry
from tq.worker.settings import WorkerSettings

APP_VARIABLE: Final = "TQ_CELERY_APP"
"""The environment variable that holds ``MODULE:APP``."""
WORKER_NAME_VARIABLE: Final = "TQ_CELERY_WORKER_NAME"
"""The environment variable with the value of ``--name``."""
HARD_LIMIT: Final = "TimeLimitExceeded"

log = logging.getLogger("tq.contrib.under_celery.runner")  # logging configurations use this name


class CeleryWorkerApp:
    """Adapts a Celery app to the interface that ``tq.worker.handlers.load`` expects."""

    def __init__(self, app: Any) -> None:
        """Register each task of the Celery ``app`` as a tq handler, and read the app's queues and brokers."""
        app.loader.init_worker()
        # The messages that a task's `retry` and `replace` send must go straight to the broker, and not into the
        # application's database transaction (a transactional outbox).
        exempt_continuations()
        scheduled_runs.install()  # This reports scheduled runs to Sentry and OpenTelemetry.
        self._celery = app
        self.worker_middleware = [LostTaskReporter(self)]
        self.handlers = Handlers()
        # tq never retries these tasks, because Celery does that itself. They ask for no injected resources.
        for name in sorted(app.tasks):
            self.handlers.register(
                name,
                partial(run_task, app, self._is_revoked, name),
                executor="process",
                give_up_on=_always_give_up,
                resources={},
            )
        self.queues = list(app.amqp.queues)
        self._celery_brokers, self.access = get_broker_access(app.conf)
        self._brokers = self._celery_brokers
        self._clients: dict[int, Client] = {}  # By process ID.
        self._worker_name = ""
        # The worker shares this record of the cluster's identity with Celery's own connections, so that they cannot
        # reach different clusters.
        self.pins = PINS
        # The process from which the task processes are forked. `__enter__` starts it.
        self.fork_server: MainProcess | None = None

    @property
    def brokers(self) -> str | None:
        """The worker's brokers. Addresses from ``--brokers`` receive the Celery URL's API key, and so also its CA."""
        return self._brokers

    @brokers.setter
    def brokers(self, brokers: str) -> None:
        has_ca = parse_ca(self._celery_brokers or "") is not None
        self._brokers = with_access_of(self._celery_brokers, brokers) if has_ca else brokers

    def adjust_worker_settings(self, settings: WorkerSettings) -> WorkerSettings:
        """Make the worker handle the notices about its queues, and let revoked tasks finish."""
        self._worker_name = settings.name
        notice_types = list_notice_types(settings.queues, self.handlers.types)
        for name in notice_types:
            self.handlers.register(name, self._handle_notice, executor="process", resources={})
        return attrs.evolve(
            settings,
            optional_queues=(NOTICE_QUEUE,) if notice_types else (),
            lets_finish=lambda grace_ms: is_revocation(grace_ms / 1000),
            # Celery would store a partial result or a cleanup's error, and run callbacks, although the task runs again.
            allows_cleanup=False,
        )

    @property
    def _client(self) -> Client:
        pid = os.getpid()
        if pid not in self._clients:
            self._clients[pid] = Client(self.brokers or None, name="celery", pins=self.pins, **self.access)
        return self._clients[pid]

    def _handle_notice(self, payload: bytes, _context: AttemptContext) -> None:
        if ending := read_notice(self._client, payload):
            record_ending(self._celery, ending, get_node_name())

    def _is_revoked(self, id: str) -> bool:
        try:
            return marks.REVOKED.contains(self._client, id)
        except TqError as error:  # Any other exception would move the task to the dead-letter queue.
            raise Snooze(RETRY_S) from error

    def _terminate(self, id: str) -> None:
        terminate_running(self._client, id, self._worker_name)

    def __enter__(self) -> None:
        """Start the child process that acts as Celery's main process, and begin to answer ``celery inspect ping``.

        The processes that run tasks are forked from that process. The worker calls this at startup, before it has any
        threads, so that forking is safe.
        """
        app, name = self._celery, get_node_name()
        self.fork_server = MainProcess(lambda: WorkerLifecycle(app, hostname=name, loglevel=logging.getLogger().level))
        if self._celery_brokers is not None:
            self.fork_server.listen_for_commands(app, name, self._terminate)

    def __exit__(self, *error: object) -> None:
        """Do nothing. The worker itself closes the process that ``__enter__`` started."""


class LostTaskReporter(Observer):
    """Forwards failures that Celery's tracer cannot see, such as a killed process, to Celery's main process.

    Celery logs them there, and that may be the only process in which the app has initialized Sentry.
    """

    def __init__(self, tasks: CeleryWorkerApp) -> None:
        self._tasks = tasks

    def failed_outside(self, failure: Failure, *, saw_error: bool) -> None:
        """Report a failure to ``fork_server``, which also closes the task's Sentry cron check-in as failed."""
        # A task's process logs an exceeded time limit itself, before it exits.
        if self._tasks.fork_server is not None and failure.type != HARD_LIMIT and failure.context.queue != NOTICE_QUEUE:
            try:
                headers = decode_message(failure.payload, failure.context.id)["headers"]
                id, monitor = headers.get("id"), scheduled_runs.find_monitor(headers)
            except DECODING_ERRORS:
                id, monitor = failure.context.id, None
            self._tasks.fork_server.report_lost(f"{failure.context.type}[{id}]: {failure.message}", monitor)


def get_node_name() -> str:
    """Return ``celery@HOSTNAME``, unless ``--name`` has the form of a Celery node name."""
    name = os.environ.get(WORKER_NAME_VARIABLE, "")
    return str(host_format(default_nodename(name if "@" in name else None)))


def run_task(app: Any, is_revoked: Callable[[str], bool], name: str, payload: bytes, context: AttemptContext) -> None:
    """Run one Celery task in this process, and translate Celery's outcome for tq's worker.

    A failure is raised, so that tq stores it. ``Reject(requeue=True)`` becomes ``Snooze(0)``, which queues the task
    again. Celery's ``Retry`` and ``Ignore`` count as normal completion, because Celery sends a retry as a new message.
    """
    context.may_block = True  # Celery has its own rule about waiting for tasks.
    task = app.tasks[name]
    try:
        message = load_message(app, payload, context.id)
        request = Request(message, app=app, task=task, hostname=get_node_name())
        check_request(request)
    except Exception as invalid:
        # Log the error as Celery's own worker does, because error trackers such as Sentry pick it up from the log.
        log.critical("cannot decode the message of task %s[%s]: %r", name, context.id, invalid, exc_info=True)
        if isinstance(invalid, DECODING_ERRORS):
            raise MalformedMessageError.of(invalid) from invalid
        raise
    if request.revoked():  # Celery reports a task as revoked if its `expires` time has passed.
        return
    # `revoke` cannot cancel a message that is sent later, such as a retry. Such a message has a different ID in tq.
    if request.id != context.id and is_revoked(request.id):
        ending = Ending(context.id, payload, "cancelled", was_delivered=False, was_discarded=True)
        record_ending(app, ending, get_node_name())
        return
    signals.task_received.send(sender=task, request=request)
    hard, soft = request.time_limits
    soft = soft or task.soft_time_limit or app.conf.task_soft_time_limit
    hard = hard or task.time_limit or app.conf.task_time_limit
    try:
        with TimeLimits(soft, hard, partial(enforce_hard_limit, message, task, hard, context)):
            has_failed, result, _seconds = fast_trace_task(
                name, request.id, request.request_dict, request.body, request.content_type, request.content_encoding
            )
    except Reject as rejected:  # Raised by Celery's tracer itself.
        error: BaseException | None = rejected
    # tq interrupted the task, for example to cancel it. That is not a failure for Celery to store.
    except Stopped:
        raise
    except BaseException:
        # This is an error outside the task's body, or SystemExit. As in Celery's own worker, `on_failure` stores it,
        # sends the failure signal and logs it.
        request.on_failure(ExceptionInfo())
        raise
    else:
        error = unwrap_error(result) if has_failed else None
        if isinstance(error, Reject) and not error.requeue:
            request.on_failure(result)  # This stores the failure.
    if isinstance(error, Reject) and error.requeue:
        raise Snooze(0) from error
    if error is not None and not isinstance(error, Retry | Ignore):
        raise error


def enforce_hard_limit(message: Any, task: Any, seconds: float, context: Any, limits: TimeLimits) -> None:
    """Report a task that exceeded its hard time limit, and exit this process. This runs alongside the task's thread.

    Celery marks the task as failed. If Celery wants the task requeued, it says so through the ``on_reject`` callback.
    The process exits even if Celery's handling raises, because that is the only way to stop the task.
    """
    requeue_decisions: list[bool] = []
    request = Request(
        message, app=task.app, task=task, on_reject=lambda _log, _errors, requeue: requeue_decisions.append(requeue)
    )
    try:
        request.on_timeout(soft=False, timeout=seconds)
    except Exception:
        log.exception(
            "%s exceeded its time_limit of %s s, and on_failure or the result backend failed to record that",
            request,
            seconds,
        )
        raise
    finally:
        # Send the buffered error reports and traces, and keep the task from doing more work meanwhile.
        with limits.task_paused(telemetry.FLUSH_MS / 1000):
            telemetry.flush()
        error = HARD_LIMIT, f"the task exceeded its time_limit of {seconds} s", ""
        retry_after_ms = 0 if any(requeue_decisions) else None
        context.channel.exit_with_outcome(
            context, build_failure(*error, permanent=retry_after_ms is None, retry_after_ms=retry_after_ms)
        )


def _always_give_up(_error: BaseException) -> str:
    """Return the reason why tq must not retry after an error. For a Celery task, this applies to every error."""
    return "Celery manages the retries of this task"


def _load_app() -> Any:
    app_path = os.environ.get(APP_VARIABLE)
    if not app_path:
        raise ConfigError("no Celery app was specified. Run `tq worker --celery MODULE:APP`")
    return find_app(app_path)


app: Final = CeleryWorkerApp(_load_app())
