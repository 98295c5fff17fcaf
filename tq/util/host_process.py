"""Records whether tasks share this process with an application. Both the worker and the client depend on that."""

from collections.abc import Iterator
from contextlib import contextmanager


class _State:
    has_worker = False


def has_embedded_worker() -> bool:
    return _State.has_worker


@contextmanager
def mark_as_host() -> Iterator[None]:
    _State.has_worker = True
    try:
        yield
    finally:
        _State.has_worker = False
