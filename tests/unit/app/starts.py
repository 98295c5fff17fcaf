"""A record of task starts, for tests of limits."""

from itertools import pairwise


class Starts(list):
    """The virtual times of some calls, in seconds after the first."""

    def __init__(self, broker):
        self._broker = broker

    def note(self):
        self.append(self._broker.now.timestamp())

    @property
    def gaps(self):
        return [round(later - earlier) for earlier, later in pairwise(self)]
