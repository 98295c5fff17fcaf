"""``tq worker``: what it is told, what it loads, and how one life of it follows another in the same process."""

from __future__ import annotations

import gc
import os
import platform
import sys
import threading
from collections.abc import Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final, NoReturn

import attrs
import trio

from tq import limits, revision
from tq.errors import ConfigError
from tq.net.options import ConnectionOptions
from tq.observability import log_setup
from tq.system import RealClock, RealRandom
from tq.worker.core import WorkerSettings
from tq.worker.executors.recycling import RecyclingLimits
from tq.worker.handlers import LoadedApp, load
from tq.worker.lifecycle import reload
from tq.worker.lifecycle.import_errors import load_or_explain
from tq.worker.lifecycle.signals import ExitTimer
from tq.worker.log import configure_logging, get_log, pinned_logger
from tq.worker.process_state.usage import child_pids, versions
from tq.worker.worker import CLOSE_TIMEOUT_S, RESTART, STOP_TIMEOUT_S, Worker

QUEUE_DEFAULT: Final = "default"


@attrs.frozen
class WorkerOptions:
    """What a worker is told.

    brokers: addresses, as the command line takes them; are_brokers_said: by the caller himself, so that they go before
    those of the app. access: arguments of ``Access`` that go before the app's, too. queues: in this order; None: those
    of the app's tasks. tasks_max, memory_bytes_max: when it has lived long enough. is_reloading: it begins anew when
    its code changes. ahead: tasks at hand at most, beyond those that run.
    """

    module: str
    brokers: str
    concurrency: int
    queues: list[str] | None
    name: str | None
    drain_seconds: float
    log_level: str
    log_format: str
    has_explicit_brokers: bool = True
    tasks_max: int | None = None
    memory_bytes_max: int | None = None
    should_reload: bool = False
    access: Mapping[str, Any] = attrs.field(factory=dict, repr=False)
    prefetch_max: int = limits.WORKER_PREFETCH_DEFAULT


def main(options: WorkerOptions) -> int:
    """Run the handlers of a module until a signal. Returns the exit code.

    Raises:
        TqError: the worker cannot begin or go on: no such module, a queue's name that is none, ...
    """
    if options.log_level not in log_setup.LEVELS:
        raise ConfigError(f"invalid --log-level {options.log_level!r}. Use one of {', '.join(log_setup.LEVELS)}.")
    if options.log_format not in ("text", "json"):
        raise ConfigError(f"invalid --log-format {options.log_format!r}. Use text or json.")
    if options.queues == []:
        raise ConfigError("--queues is empty. Specify at least one queue, as in `--queues default`.")
    configure_logging(options.log_level, options.log_format, _duplicate_stderr())
    revision.begin()  # heartbeats will say it
    folder = os.getcwd()
    with pinned_logger():
        if options.should_reload:
            now_ms = RealClock().wall_ms()
            code = reload.run_or_wait_for_change(
                lambda: run_once(options, folder, now_ms), now_ms, threading.Event().wait, RESTART
            )
        else:
            code = run_once(options, folder)
        if code == RESTART:
            reload.restart_process(folder)
        _arm_exit_timer(code)
    return code


def _duplicate_stderr() -> log_setup.RawStream | None:
    """Standard error under another number: the log goes on though a handler closes that one, as daemons do."""
    if sys.__stderr__ is None or not (sys.stderr is sys.__stderr__ or isinstance(sys.stderr, log_setup.JsonStream)):
        return None
    return os.fdopen(os.dup(sys.__stderr__.fileno()), "wb", buffering=0)


def _arm_exit_timer(code: int) -> None:
    """Python waits at its end for threads that are no daemons, for processes of ``multiprocessing``, and for whatever
    was registered with ``atexit``. Handlers leave such behind."""
    left = [
        thread.name for thread in threading.enumerate() if not thread.daemon and thread is not threading.main_thread()
    ]
    left += [f"process {pid}" for pid in child_pids()]
    if left:
        get_log().warning("waiting briefly for threads and processes that handlers left running", threads=left[:10])
    ExitTimer(STOP_TIMEOUT_S if left else CLOSE_TIMEOUT_S).arm(code)


def default_queues(app: object | None) -> list[str]:
    """Those that tasks of the app are submitted to unless they say otherwise; of bare handlers nobody knows them."""
    return list(getattr(app, "queues", ())) or [QUEUE_DEFAULT]


def run_once(options: WorkerOptions, folder: str, since_ms: int | None = None) -> int:
    """One life of a worker. The exit code, or ANEW. since_ms: the Unix time now, to
    begin anew when its code changes."""
    loaded = load(options.module) if options.should_reload else load_or_explain(options.module)
    random = RealRandom()
    known = default_queues(loaded.app)
    settings = WorkerSettings(
        name=options.name or generate_name(random.bytes(4).hex()),
        queues=known if options.queues is None else options.queues,
        concurrency=options.concurrency,
        drain_ms=round(options.drain_seconds * 1000),
        info={
            "host": platform.node()[:200],
            "pid": os.getpid(),
            **versions(),
            "python": platform.python_version(),
            "slots": options.concurrency,
            "module": options.module[:200],
        },
        explicit_queues=tuple(options.queues or ()),
        app_queues=tuple(known),
        crons=loaded.app.cron_plans() if hasattr(loaded.app, "cron_plans") else (),
        prefetch_max=options.prefetch_max,
        has_registered_before=os.environ.pop(reload.HAS_REGISTERED_VARIABLE, "") != "",
    )
    worker = Worker(
        settings,
        loaded,
        options.module,
        resolve_connection_options(options, loaded),
        recycling=RecyclingLimits(options.tasks_max, options.memory_bytes_max),
        reload_since_ms=since_ms,
        exit_timer=partial(ExitTimer, end=partial(_exit_or_restart, folder)),
    )
    keep_app_open(loaded.app)
    _freeze_garbage()
    return trio.run(worker.serve)


def _exit_or_restart(folder: str, code: int) -> NoReturn:
    """Around something that hangs, which does not keep the worker from a new life either."""
    if code == RESTART:
        reload.restart_process(folder)
    os._exit(code)


def keep_app_open(app: Any) -> None:
    """As by a block that is never left: a handler that has one of its own, ``with app:``, must not close the connection
    under the others."""
    if isinstance(app, AbstractContextManager):
        app.__enter__()


def resolve_connection_options(options: WorkerOptions, loaded: LoadedApp) -> ConnectionOptions:
    """Tasks that its handlers submit go to the cluster that the worker's own come from, in the same way."""
    app = loaded.app
    if app is None:
        return ConnectionOptions(options.brokers, **options.access)
    if options.has_explicit_brokers or not app.brokers:
        app.brokers = options.brokers
    of_app: dict[str, Any] = getattr(app, "access", {})
    of_app.update(options.access)
    return ConnectionOptions(app.brokers, **of_app, pins=getattr(app, "pins", None))


def _freeze_garbage() -> None:
    """What is alive now lives as long as the process: keep the collector from walking it again and again."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(10_000, 20, 100)


def generate_name(chance: str) -> str:
    """``host-pid-random``."""
    tail = f"-{os.getpid()}-{chance}"
    return platform.node()[: limits.NAME_CHARS_MAX - len(tail)] + tail
