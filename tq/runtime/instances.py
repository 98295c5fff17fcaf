"""Lists the instances of a class, which only the garbage collector knows."""

from __future__ import annotations

import gc
import threading
from typing import Any, Final

from tq.runtime.capability import Capability


def list_instances(base: type[Any]) -> list[Any]:
    """Return the instances of ``base`` and of its subclasses, except frozen ones. This takes milliseconds."""
    return _list_instances(base) if INSTANCES.is_available() else []


def _list_instances(base: type[Any]) -> list[Any]:
    classes = [base]
    for each in classes:
        classes += each.__subclasses__()
    return [each for each in gc.get_referrers(*classes) if type(each) in classes]


def _probe() -> bool:
    local = threading.local()
    return id(local) in map(id, _list_instances(threading.local))


INSTANCES: Final = Capability(
    "find thread-local database sessions",
    "A child process keeps a failed task's uncommitted changes, so remove its session in middleware.",
    _probe,
)
