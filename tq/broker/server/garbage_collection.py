"""Tunes Python's garbage collector for a broker."""

from __future__ import annotations

import gc


def freeze_garbage() -> None:
    """Shorten the garbage collector's pauses after startup.

    All current objects live as long as the process, so they are excluded from future collections. The raised thresholds
    make collections less frequent, so requests and connections must not leave reference cycles behind.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 20, 100)
