"""Lets an integration restore a caller's thread-local state for ``before_submit``, in whichever thread that runs."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Final

HookScope = Callable[[], AbstractContextManager[None]]
_SCOPE: Final[ContextVar[HookScope | None]] = ContextVar("tq_hook_scope", default=None)


@contextmanager
def use_hook_scope(scope: HookScope) -> Iterator[None]:
    """Run each of the block's ``before_submit`` calls inside ``scope()``."""
    with _SCOPE.set(scope):
        yield


def get_hook_scope() -> HookScope | None:
    return _SCOPE.get()
