"""The operating system's source of randomness."""
# ruff: noqa: TID251 - only this module may generate random numbers

import os
import random


class RealRandom:
    """The kernel's random number generator, used for IDs, secrets and jitter."""

    def __init__(self) -> None:
        self._system = random.SystemRandom()

    def bytes(self, count: int) -> bytes:
        return os.urandom(count)

    def below(self, bound: int) -> int:
        return self._system.randrange(bound)
