"""Tools for testing your tasks without a server, sockets or real waiting.

- ``inline(app)`` runs each task when it is submitted.
- ``memory_broker()`` runs a broker in this process, with a virtual clock that the test controls.
- ``cluster(3)`` simulates several nodes, which the test can kill and partition.
- ``crash_at_each_step(task, ...)`` checks that a durable task survives a worker crash at every step.
- ``assert_replays(app, history)`` checks that changed code still matches an exported step history.

The names are imported on first use, so that the pytest plugin does not slow down tests that do not use it.

The implementation starts in ``simulation.py``, which is built on the engine in ``runtime.py``.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tq.testing.clusters import Cluster, cluster
    from tq.testing.crashes import crash_at_each_step
    from tq.testing.in_memory import Inline, MemoryBroker, inline, memory_broker
    from tq.testing.replay import assert_replays
    from tq.testing.worker import Worker

__all__ = [
    "Cluster",
    "Inline",
    "MemoryBroker",
    "Worker",
    "assert_replays",
    "cluster",
    "crash_at_each_step",
    "inline",
    "memory_broker",
]

_MODULE_BY_NAME = {
    "Cluster": "tq.testing.clusters",
    "cluster": "tq.testing.clusters",
    "Inline": "tq.testing.in_memory",
    "MemoryBroker": "tq.testing.in_memory",
    "crash_at_each_step": "tq.testing.crashes",
    "inline": "tq.testing.in_memory",
    "memory_broker": "tq.testing.in_memory",
    "assert_replays": "tq.testing.replay",
    "Worker": "tq.testing.worker",
}


def __getattr__(name: str) -> Any:
    """Import the module that defines a public name on first use, so that importing this package stays cheap."""
    module_name = _MODULE_BY_NAME.get(name)
    if module_name is None:
        raise AttributeError(f"module 'tq.testing' has no attribute {name!r}")
    return getattr(import_module(module_name), name)
