"""The operating system's clocks."""
# ruff: noqa: TID251 - only this module may read the clocks

import time


class RealClock:
    def monotonic_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000

    def monotonic_s(self) -> float:
        return time.monotonic()

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000


def thread_cpu_s() -> float:
    """Return the CPU time that this thread has used, in seconds."""
    return time.thread_time()
