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
from tq.net.options import Access
from tq.observability import log_setup
from tq.system import RealClock, RealRandom
from tq.worker.core import Settings
from tq.worker.executors.recycling import Recycling
from tq.worker.handlers import Loaded, load
from tq.worker.lifecycle import reload
from tq.worker.lifecycle.import_errors import load_told
from tq.worker.lifecycle.signals import LastResort
from tq.worker.log import get_log, kept, set_up
from tq.worker.process_state.usage import children, versions
from tq.worker.worker import ANEW, CLOSE_S, END_S, Worker

QUEUE_DEFAULT: Final = "default"


@attrs.frozen
class Options:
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
    are_brokers_said: bool = True
    tasks_max: int | None = None
    memory_bytes_max: int | None = None
    is_reloading: bool = False
    access: Mapping[str, Any] = attrs.field(factory=dict, repr=False)
    ahead: int = limits.WORKER_AHEAD_DEFAULT


def main(options: Options) -> int:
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
    set_up(options.log_level, options.log_format, _errors_of_our_own())
    revision.begin()  # heartbeats will say it
    folder = os.getcwd()
    with kept():
        if options.is_reloading:
            now_ms = RealClock().wall_ms()
            code = reload.until_it_begins(lambda: live(options, folder, now_ms), now_ms, threading.Event().wait, ANEW)
        else:
            code = live(options, folder)
        if code == ANEW:
            reload.begin_anew(folder)
        _end_around_what_is_left(code)
    return code


def _errors_of_our_own() -> log_setup.Raw | None:
    """Standard error under another number: the log goes on though a handler closes that one, as daemons do."""
    if sys.__stderr__ is None or not (sys.stderr is sys.__stderr__ or isinstance(sys.stderr, log_setup.Printed)):
        return None
    return os.fdopen(os.dup(sys.__stderr__.fileno()), "wb", buffering=0)


def _end_around_what_is_left(code: int) -> None:
    """Python waits at its end for threads that are no daemons, for processes of ``multiprocessing``, and for whatever
    was registered with ``atexit``. Handlers leave such behind."""
    left = [
        thread.name for thread in threading.enumerate() if not thread.daemon and thread is not threading.main_thread()
    ]
    left += [f"process {pid}" for pid in children()]
    if left:
        get_log().warning("waiting briefly for threads and processes that handlers left running", threads=left[:10])
    LastResort(END_S if left else CLOSE_S).arm(code)


def queues_of(app: object | None) -> list[str]:
    """Those that tasks of the app are submitted to unless they say otherwise; of bare handlers nobody knows them."""
    return list(getattr(app, "queues", ())) or [QUEUE_DEFAULT]


def live(options: Options, folder: str, since_ms: int | None = None) -> int:
    """One life of a worker. The exit code, or ANEW. since_ms: the Unix time now, to
    begin anew when its code changes."""
    loaded = load(options.module) if options.is_reloading else load_told(options.module)
    random = RealRandom()
    known = queues_of(loaded.app)
    settings = Settings(
        name=options.name or new_name(random.bytes(4).hex()),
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
        queues_typed=tuple(options.queues or ()),
        queues_known=tuple(known),
        crons=loaded.app.cron_plans() if hasattr(loaded.app, "cron_plans") else (),
        ahead=options.ahead,
        was_let_in=os.environ.pop(reload.LET_IN, "") != "",
    )
    worker = Worker(
        settings,
        loaded,
        options.module,
        access_of(options, loaded),
        recycling=Recycling(options.tasks_max, options.memory_bytes_max),
        reload_since_ms=since_ms,
        last_resort=partial(LastResort, end=partial(_end, folder)),
    )
    keep_open(loaded.app)
    _freeze_garbage()
    return trio.run(worker.serve)


def _end(folder: str, code: int) -> NoReturn:
    """Around something that hangs, which does not keep the worker from a new life either."""
    if code == ANEW:
        reload.begin_anew(folder)
    os._exit(code)


def keep_open(app: Any) -> None:
    """As by a block that is never left: a handler that has one of its own, ``with app:``, must not close the connection
    under the others."""
    if isinstance(app, AbstractContextManager):
        app.__enter__()


def access_of(options: Options, loaded: Loaded) -> Access:
    """Tasks that its handlers submit go to the cluster that the worker's own come from, in the same way."""
    app = loaded.app
    if app is None:
        return Access(options.brokers, **options.access)
    if options.are_brokers_said or not app.brokers:
        app.brokers = options.brokers
    of_app: dict[str, Any] = getattr(app, "access", {})
    of_app.update(options.access)
    return Access(app.brokers, **of_app, pins=getattr(app, "pins", None))


def _freeze_garbage() -> None:
    """What is alive now lives as long as the process: keep the collector from walking it again and again."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(10_000, 20, 100)


def new_name(chance: str) -> str:
    """``host-pid-random``."""
    tail = f"-{os.getpid()}-{chance}"
    return platform.node()[: limits.NAME_CHARS_MAX - len(tail)] + tail
