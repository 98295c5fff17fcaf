"""Raises ``Stopped`` in place of an error that a rehearsal (``blocks.py``) raises outside its steps.

Such an error does not pass through tq, so ``sys.monitoring`` is the only way to replace it. Its callback ignores
every exception that is raised in another context.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from types import CodeType
from typing import Final

from tq.runtime.monitoring import listen

Substitute = Callable[[BaseException], None]
"""Receives each exception as it is raised, and replaces it by raising another."""

_SUBSTITUTE: Final[ContextVar[Substitute | None]] = ContextVar("tq_substitute", default=None)


@contextmanager
def substituting(substitute: Substitute) -> Iterator[None]:
    """Pass the exceptions of the current context to ``substitute``, unless other tools occupy ``sys.monitoring``."""
    token = _SUBSTITUTE.set(substitute)
    try:
        listen(sys.monitoring.events.RAISE, _on_raise)
        yield
    finally:
        with suppress(ValueError):  # The garbage collector closes an abandoned coroutine in another context.
            _SUBSTITUTE.reset(token)


def _on_raise(_code: CodeType, _offset: int, error: BaseException) -> None:
    if (substitute := _SUBSTITUTE.get()) is not None:
        substitute(error)
