"""A clock that only advances when a test or the simulator advances it."""


class VirtualClock:
    """A clock that starts at 1,000 ms of monotonic time and at the Unix time ``wall_ms``.

    ``advance_ms`` moves both times. The wall clock can also jump on its own.
    """

    def __init__(self, wall_ms: int = 1_700_000_000_000) -> None:
        self._monotonic_ms = 1_000
        self._wall_offset_ms = wall_ms - self._monotonic_ms

    def monotonic_ms(self) -> int:
        return self._monotonic_ms

    def monotonic_s(self) -> float:
        return self._monotonic_ms / 1000

    def wall_ms(self) -> int:
        return self._monotonic_ms + self._wall_offset_ms

    def advance_ms(self, by_ms: int) -> None:
        if by_ms < 0:
            raise ValueError(f"cannot advance the clock backwards ({by_ms} ms)")
        self._monotonic_ms += by_ms

    def jump_wall_ms(self, by_ms: int) -> None:
        """Move only the wall clock, forwards or backwards, as an operator or NTP might."""
        self._wall_offset_ms += by_ms

    def set_wall_ms(self, wall_ms: int) -> None:
        self._wall_offset_ms = wall_ms - self._monotonic_ms
