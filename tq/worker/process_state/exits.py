"""Stops handlers from terminating the whole worker, and prints the Python stack of a crash that it cannot stop.

``os._exit`` and similar functions cannot be caught. Every task that is running in the worker would count a crash, and
after the third one they would be dead through no fault of their own. A handler that calls one therefore gets
``SystemExit``, as with ``sys.exit``. Forked processes and code outside handlers are not affected.
"""

import faulthandler
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, Final

from tq import portability
from tq.attempt import forks
from tq.worker.context import CURRENT

EXIT_FUNCTIONS: Final = ("_exit", "abort", "execv", "execve")  # The other ``os.exec*`` functions call these.


@contextmanager
def guard_exit_calls() -> Iterator[None]:
    """Replace the exit functions of ``os`` with guarded versions for the duration of the block."""
    originals = {name: getattr(os, name) for name in EXIT_FUNCTIONS}
    for name, original in originals.items():
        setattr(os, name, _guard(name, original))
    try:
        yield
    finally:
        for name, original in originals.items():
            setattr(os, name, original)


def _guard(name: str, original: Callable[..., Any]) -> Callable[..., Any]:

    @wraps(original)
    def call(*arguments: Any, **keywords: Any) -> Any:
        # A process that a handler has forked may exit freely. So may code outside any handler, which has no ``CURRENT``
        # task.
        if forks.is_forked() or CURRENT.get(None) is None:
            return original(*arguments, **keywords)
        raise SystemExit(
            f"a handler cannot call os.{name}(), because that would terminate the worker and all of its running tasks. "
            'Return or raise an exception instead, or run the handler in its own process with executor="process".'
        )

    return call


STDERR_DESCRIPTOR: Final = 2


def print_stack_on_crash() -> None:
    """Enable ``faulthandler``, unless segmentation faults already have a handler.

    A runtime such as a JVM uses them in normal operation, and aborts if its handler is replaced. It may already be
    running, because ``manage.py`` imports the app before it starts the worker.
    """
    if portability.has_default_action(signal.SIGSEGV):
        faulthandler.enable(STDERR_DESCRIPTOR, all_threads=False)
