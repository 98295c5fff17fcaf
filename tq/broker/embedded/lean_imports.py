"""Reduces the memory that the embedded broker's imports take."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

UNUSED_EXTRAS: Final = ("cryptography", "greenlet", "rich")
"""Packages that PySyncObj and structlog import if they are installed, for features that the broker does not use."""
YOUNG_OBJECTS_ONLY: Final = (5_000, 1_000)
"""Thresholds that free the class that attrs discards for each slotted class, without rescanning older objects."""


@contextmanager
def lean_imports() -> Iterator[None]:
    """Hide the unused extras during the block, and exempt what it imports from later garbage collections."""
    hidden = [name for name in UNUSED_EXTRAS if name not in sys.modules]
    thresholds = gc.get_threshold()
    sys.modules.update(dict.fromkeys(hidden))  # type: ignore[arg-type]  # None makes an import raise ImportError.
    gc.set_threshold(*YOUNG_OBJECTS_ONLY)
    try:
        yield
        gc.freeze()
    finally:
        gc.set_threshold(*thresholds)
        for name in hidden:
            del sys.modules[name]
