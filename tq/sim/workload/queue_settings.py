"""An actor that changes queue settings at random."""

from __future__ import annotations

from typing import Any, Final

from tq.protocol import messages as m
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import QUEUES, Workload

LIMITS: Final[dict[str, tuple[Any, Any, Any]]] = {
    "concurrency": (1, 4, None),
    "rate": ("20/s", "100/s", None),
    "key_concurrency": (1, 3, None),
    "key_rate": ("20/s", "100/s", None),
}
"""The values to choose from for each queue limit. The first release does not support these limits."""


class QueueOperator(Actor):
    """A simulated client that briefly pauses queues and sets their limits, and reverts all settings when the run winds
    down.

    It repeats a request with the same operation ID if the outcome is unknown.
    """

    def __init__(self, workload: Workload, by: str) -> None:
        super().__init__(workload, by)
        self._paused: set[str] = set()
        self._unsure: list[tuple[bytes, str, dict[str, Any]]] = []
        self._sent: list[tuple[bytes, str, dict[str, Any]]] = []
        self._is_clean = False

    def act(self) -> None:
        """Send the next queue change, unless a request is still pending.

        Changes with an unknown outcome (``_unsure``) are repeated first. When the run winds down, all settings are
        reset once (``_is_clean``) so that every task can finish. Until then, the actor randomly resumes or pauses a
        queue, or sets a limit.
        """
        if self.in_flight:
            return
        if self._unsure:
            self._change(*self._unsure.pop())
        elif self.workload.is_draining:
            if not self._is_clean:
                self._is_clean = True
                for queue in QUEUES:
                    limits = dict.fromkeys(LIMITS) if self.workload.has_dependencies else {}
                    self._change(self.random.bytes(16), queue, {"paused": False, "max_length": None, **limits})
        elif self._paused and self.chance(20):
            queue = sorted(self._paused)[self.random.below(len(self._paused))]
            self._change(self.random.bytes(16), queue, {"paused": False})
        elif self.chance(10):
            queue = QUEUES[self.random.below(2)]
            max_length = None if self.chance(40) else self.random.below(12)
            changes = {"paused": True, "reason": "why not"} if self.chance(50) else {"max_length": max_length}
            self._change(self.random.bytes(16), queue, changes)
        elif self.workload.has_dependencies and self.chance(25):
            name = list(LIMITS)[self.random.below(len(LIMITS))]
            limit = LIMITS[name][self.random.below(3)]
            self._change(self.random.bytes(16), QUEUES[self.random.below(2)], {name: limit})

    def on_disconnect(self) -> None:
        """Mark the changes that received no response for resending."""
        self._unsure += self._sent
        self._sent = []

    def _change(self, operation: bytes, queue: str, changes: dict[str, Any]) -> None:
        """Send a change to a queue's settings, and record it in the history if it pauses or resumes the queue.

        ``operation`` is the ID that makes repeating the request safe. A change that fails with a retryable error is
        queued in ``_unsure`` to be sent again.
        """
        change = (operation, queue, changes)
        self._sent.append(change)
        if "paused" in changes:
            (self._paused.add if changes["paused"] else self._paused.discard)(queue)
        key = None
        if "paused" in changes:
            key = self.workload.recorder.call(self.by, "queue", queue=queue, paused=changes["paused"])

        def then(reply: Any) -> None:
            """Record a confirmed change, or queue a failed one for resending. ``error[2]`` is the error's retryable
            flag.
            """
            self._sent.remove(change)
            if key is not None and isinstance(reply, m.SetQueueReply):
                self.workload.recorder.answered(key, index=reply.index)
            if isinstance(reply, m.ErrorReply):
                is_early = reply.error[0] == "UNSUPPORTED"  # Some nodes have not yet announced support for limits.
                assert reply.error[2] or is_early, f"the queue change {change} was rejected: {reply.error}"
                if not is_early or self.workload.is_draining:
                    self._unsure.append(change)

        self.request(then, m.SetQueue, operation, queue, changes, self.by)
