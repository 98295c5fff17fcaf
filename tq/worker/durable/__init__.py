"""Records and replays the steps of durable tasks. Start with ``step_log.py``.

A process that only submits tasks imports ``Context``, but does not need the replay engine. Modules that ``App`` imports
therefore reach the engine through this package's attributes, as in ``durable.step_log.StepLog``, which load it on first
use. Unlike an import inside a function, such an attribute also works in a type hint that is evaluated.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in ("retry_check", "step_log"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return import_module(f"{__name__}.{name}")
