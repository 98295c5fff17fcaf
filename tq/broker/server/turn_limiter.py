"""Limits how many connections do one kind of work in each turn of the event loop.

Trio runs every ready task before it polls again. If thousands of clients are ready together, that turn can last longer
than an election timeout, and Raft sends and reads no heartbeats in the meantime. The connections above the limit wait
for later turns.
"""

import trio


class TurnLimiter:
    """Lets about ``count_max`` tasks proceed per turn.

    Refilling the capacity takes a task, so it happens only once half of it is used, and not in every turn. A turn with
    up to half of ``count_max`` tasks therefore delays none of them, and the turn of a refill can have that many more.
    """

    def __init__(self, count_max: int) -> None:
        self._count_max = count_max
        self._remaining = count_max
        self._is_refilling = False
        self._queue: dict[trio.Event, None] = {}  # Served oldest first.
        self._stack: dict[trio.Event, None] = {}  # Served newest first, and only if the queue is empty.

    def try_proceed(self) -> bool:
        """Return whether the caller may proceed now. Otherwise it must call ``wait``."""
        if not self._remaining:
            return False
        self._remaining -= 1
        if not self._is_refilling and self._remaining <= self._count_max // 2:
            self._is_refilling = True
            trio.lowlevel.spawn_system_task(self._refill)
        return True

    async def wait(self, *, is_new_client: bool = False) -> None:
        """Wait until the caller may proceed.

        New clients go last, and the newest of them goes first. A client waits only a few seconds for its connection. If
        thousands were served in order of arrival, each would reach the front just as it gives up.
        """
        if self.try_proceed():
            return
        waiting, wakeup = self._stack if is_new_client else self._queue, trio.Event()
        waiting[wakeup] = None
        try:
            await wakeup.wait()
        finally:
            waiting.pop(wakeup, None)

    async def _refill(self) -> None:
        """Wake ``count_max`` waiting tasks in each turn, until a turn has capacity left."""
        self._remaining = 0
        while True:
            for woken_count in range(self._count_max):
                if self._queue:
                    wakeup = next(iter(self._queue))
                    del self._queue[wakeup]
                elif self._stack:
                    wakeup, _ = self._stack.popitem()
                else:
                    self._remaining, self._is_refilling = self._count_max - woken_count, False
                    return
                wakeup.set()
            await trio.lowlevel.checkpoint()
