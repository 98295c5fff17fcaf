"""A reproducible source of randomness."""
# ruff: noqa: TID251 - plays world.Random

import random


class SeededRandom:
    """A ``tq.system.Random`` that is determined by its seed. ``seed`` is stored so that a failure can report it."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self._source = random.Random(seed)

    def bytes(self, count: int) -> bytes:
        return self._source.randbytes(count)

    def below(self, bound: int) -> int:
        return self._source.randrange(bound)

    def fork(self) -> SeededRandom:
        """Return an independent stream for one component, so that draws by other components do not affect it."""
        return SeededRandom(self._source.getrandbits(64))
