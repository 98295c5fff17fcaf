"""An actor that changes queue settings at random."""

from typing import Any, Final

from tq.errors import from_wire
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

    def __init__(self, workload: Workload, name: str) -> None:
        super().__init__(workload, name)
        self._paused_queues: set[str] = set()
        # The (operation ID, queue, settings) changes whose outcome is unknown.
        self._to_resend: list[tuple[bytes, str, dict[str, Any]]] = []
        self._awaiting_reply: list[tuple[bytes, str, dict[str, Any]]] = []  # The changes in flight.
        self._has_reset_settings = False  # All settings were reverted at the end of the run.

    @property
    def unconfirmed_count(self) -> int:
        """The number of changes that await a reply or must be resent."""
        return len(self._awaiting_reply) + len(self._to_resend)

    def act(self) -> None:
        """Send the next change. At the end of the run, all settings are reset so that every task can finish."""
        if self.in_flight:
            return
        if self._to_resend:
            self._change(*self._to_resend.pop())
        elif self.workload.is_draining:
            if not self._has_reset_settings:
                self._has_reset_settings = True
                for queue in QUEUES:
                    limits = dict.fromkeys(LIMITS) if self.workload.uses_advanced_features else {}
                    self._change(self.random.bytes(16), queue, {"paused": False, "max_length": None, **limits})
        elif self._paused_queues and self.chance(20):
            queue = sorted(self._paused_queues)[self.random.below(len(self._paused_queues))]
            self._change(self.random.bytes(16), queue, {"paused": False})
        elif self.chance(10):
            queue = QUEUES[self.random.below(2)]
            max_length = None if self.chance(40) else self.random.below(12)
            changes = {"paused": True, "reason": "why not"} if self.chance(50) else {"max_length": max_length}
            self._change(self.random.bytes(16), queue, changes)
        elif self.workload.uses_advanced_features and self.chance(25):
            name = list(LIMITS)[self.random.below(len(LIMITS))]
            limit = LIMITS[name][self.random.below(3)]
            self._change(self.random.bytes(16), QUEUES[self.random.below(2)], {name: limit})

    def on_disconnect(self) -> None:
        """Mark the changes that received no response for resending."""
        self._to_resend += self._awaiting_reply
        self._awaiting_reply = []

    def _change(self, operation: bytes, queue: str, changes: dict[str, Any]) -> None:
        """Send a change to a queue's settings. ``operation`` is the ID that makes repeating the request safe."""
        change = (operation, queue, changes)
        self._awaiting_reply.append(change)
        if "paused" in changes:
            (self._paused_queues.add if changes["paused"] else self._paused_queues.discard)(queue)
        history_key = None
        if "paused" in changes:
            history_key = self.workload.recorder.call(self.name, "queue", queue=queue, paused=changes["paused"])

        def on_reply(reply: Any) -> None:
            self._awaiting_reply.remove(change)
            if history_key is not None and isinstance(reply, m.SetQueueReply):
                self.workload.recorder.answered(history_key, index=reply.index)
            if isinstance(reply, m.ErrorReply):
                # Some nodes have not yet announced support for limits.
                is_unsupported = from_wire(reply.error).code == "UNSUPPORTED"
                assert from_wire(reply.error).retryable or is_unsupported, (
                    f"the queue change {change} was rejected: {reply.error}"
                )
                # An unsupported change can be dropped, except for the final reset, without which tasks cannot finish.
                if not is_unsupported or self.workload.is_draining:
                    self._to_resend.append(change)

        self.request(on_reply, m.SetQueue, operation, queue, changes, self.name)
