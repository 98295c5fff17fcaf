"""Recognizes the kind of process that is calling embedded mode.

A guess may choose a message or the length of a drain, but never whether tasks run.
"""

import os
import signal
import sys
from collections.abc import Callable
from typing import Any, Final

from tq.errors import ConfigError
from tq.runtime.frames import current_frames, module_of, receiver_of
from tq.runtime.process_config import is_importing_parent_main

SERVER_PACKAGES: Final = frozenset(
    {"aiohttp", "daphne", "falcon", "granian", "hypercorn", "litestar", "quart", "sanic", "starlette", "uvicorn"}
)


def find_misplacement(*, has_lifespan: bool) -> str | None:
    """Return what is wrong with calling ``start`` here, as the rest of a sentence about that call."""
    flask_calls = {frame.f_code.co_name for frame in current_frames() if module_of(frame) == "flask.cli"}
    if "load_app" in flask_calls and "run_command" not in flask_calls:
        return "runs tasks during this `flask` command. Use `wsgi()` here, and `start()` in the server's entry point"
    if not has_lifespan and getattr(signal.getsignal(signal.SIGTERM), "__module__", None) == "uvicorn.server":
        return "may not drain when uvicorn stops. Use `application = app.embedded(...).asgi(application)` instead"
    if _is_uwsgi_master():
        return "runs tasks in uWSGI's master process, which may then fail to stop. Set `lazy-apps = true`"
    if is_importing_parent_main():
        return 'also runs tasks in this child of multiprocessing. Put it under `if __name__ == "__main__":`'
    return None


def is_called_by_script() -> bool:
    """Return whether the main module's file has made the call. Servers and notebooks expect unfinished tasks."""
    for frame in current_frames():
        if not module_of(frame).startswith(("tq.", "contextlib")):
            return module_of(frame) == "__main__" and "__file__" in frame.f_globals
    return False


def is_in_lifespan() -> bool:
    """Return whether a web server or framework is running the caller as part of its startup or shutdown."""
    return any(
        frame.f_code.co_name == "lifespan" or module_of(frame).partition(".")[0] in SERVER_PACKAGES
        for frame in current_frames()
    )


def _is_uwsgi_master() -> bool:
    get_master_pid = getattr(sys.modules.get("uwsgi"), "masterpid", None)
    return get_master_pid is not None and bool(get_master_pid() == os.getpid())


# ---- Gunicorn ----
#
# Supports gunicorn's ``--preload``, which imports the application in a master process that must not run tasks.


WORKER_MODULE = "gunicorn.workers.base"


def is_preloading() -> bool:
    callers = set(map(module_of, current_frames()))
    return "gunicorn.arbiter" in callers and WORKER_MODULE not in callers and not _is_forked_worker()


def switches_user() -> bool:
    """Return whether the web workers of the preloading master will run as another user, as with ``--user``."""
    servers = [receiver_of(frame) for frame in current_frames() if module_of(frame) == "gunicorn.arbiter"]
    return os.geteuid() not in [getattr(getattr(server, "cfg", None), "uid", None) for server in servers]


def call_in_each_web_worker(function: Callable[[], object]) -> None:
    """Wrap ``Worker.load_wsgi``, because a hook in gunicorn's configuration would be lost at SIGHUP."""
    worker_class: Any = getattr(sys.modules.get(WORKER_MODULE), "Worker", None)
    if not hasattr(worker_class, "load_wsgi"):
        raise ConfigError(
            "`app.embedded().start()` does not support --preload in this version of gunicorn. Remove that option, or "
            "make the call in the `post_worker_init` hook."
        )
    for each in _find_loading_classes(worker_class):
        _call_after_loading(each, function)


def _find_loading_classes(worker_class: type) -> set[type]:
    """Return the classes that define ``load_wsgi``. The ASGI worker overrides it without calling the inherited one."""
    own = {worker_class} if "load_wsgi" in vars(worker_class) else set()
    return own.union(*map(_find_loading_classes, worker_class.__subclasses__()))


def _call_after_loading(worker_class: Any, function: Callable[[], object]) -> None:
    load_wsgi = worker_class.load_wsgi

    def load_and_call(worker: object) -> None:
        load_wsgi(worker)
        function()

    worker_class.load_wsgi = load_and_call


def _is_forked_worker() -> bool:
    """Return whether the caller is a ``post_fork`` hook, which the master's code runs in a web worker."""
    return any(frame.f_code.co_qualname == "Arbiter.spawn_worker" for frame in current_frames())
