"""The kernel's tick counter and the local time zone."""

import os
import sys
import time
from collections.abc import Callable
from functools import cache
lazy import ctypes


def reload_time_zone() -> None:
    """Apply the ``TZ`` environment variable to this process. Windows cannot do that."""
    if sys.platform != "win32":
        time.tzset()


def kernel_ticks_ms() -> int:
    """Return a coarse monotonic time in milliseconds, from a source that libraries that freeze time do not patch.

    ``os.times().elapsed`` is such a source only on Linux. It follows the wall clock on macOS, and is zero on Windows.
    """
    if sys.platform == "linux":
        return round(os.times().elapsed * 1000)
    elif sys.platform == "win32":
        return _windows_tick_counter()()
    else:  # Like time.monotonic, CLOCK_UPTIME_RAW stops while a Mac sleeps.
        return time.clock_gettime_ns(getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)) // 1_000_000


@cache
def _windows_tick_counter() -> Callable[[], int]:
    """Return Windows' ``GetTickCount64``, or the ordinary monotonic clock if ctypes cannot load system libraries."""
    load_library = getattr(ctypes, "WinDLL", None)
    if load_library is None:
        return lambda: time.monotonic_ns() // 1_000_000
    function = load_library("kernel32").GetTickCount64
    function.restype = ctypes.c_uint64
    counter: Callable[[], int] = function
    return counter
