"""Actors that manage API keys, and that attempt operations which their keys do not permit."""

from __future__ import annotations

from typing import Any, Final

from tq.auth import api_keys
from tq.model.enums import SubmitOutcome
from tq.model.task_spec import Spec, encode
from tq.protocol import messages as m
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import QUEUES, TYPES, Workload

REVOKED_CLIENT: Final = "x1"  # Its key is revoked during the run.
READ_ONLY_CLIENT: Final = "x2"
PERMISSIONS: Final = {
    "c0": ["submit", "read", "operate"],
    "w0": ["work"],
    REVOKED_CLIENT: ["submit"],
    READ_ONLY_CLIENT: ["read"],
}


class KeyAdmin(Actor):
    """An actor that creates keys for other actors and revokes one. It repeats requests that receive no reply."""

    def __init__(self, workload: Workload, by: str) -> None:
        super().__init__(workload, by)
        self._keys = {name: api_keys.new(self.random) for name in PERMISSIONS}
        self._is_revoked = False

    def act(self) -> None:
        """Create the next missing API key. Once all exist, revoke one at a random time, at the latest when the run is
        ending.
        """
        if self.in_flight:
            return
        missing = [name for name in self._keys if name not in self.workload.keys]
        if missing:
            self._create(missing[0])
        elif not self._is_revoked and (self.workload.is_draining or self.chance(2)):
            self.request(self._on_revoked, m.Keys, "revoke", {"key": REVOKED_CLIENT})

    def _create(self, name: str) -> None:
        """Register the API key for the actor ``name``, and hand it to that actor once the broker confirms it."""
        key = self._keys[name]

        def then(reply: Any) -> None:
            """Hand the key to its actor if the broker has created it."""
            if isinstance(reply, m.KeysReply):
                self.workload.keys[name] = key

        fields = {"id": key.id, "name": name, "secret": ["sha256", key.hash], "permissions": PERMISSIONS[name]}
        self.request(then, m.Keys, "create", fields)

    def _on_revoked(self, reply: Any) -> None:
        self._is_revoked = isinstance(reply, m.KeysReply)


class RestrictedClient(Actor):
    """An actor that submits tasks and changes queues regardless of its permissions.

    ``checkers/permissions.py`` checks which of its requests reached the log.
    """

    def __init__(self, workload: Workload, by: str) -> None:
        super().__init__(workload, by)
        self._number = 0

    def step(self) -> None:
        """Run the actor, but only once its API key has been created."""
        if self.by in self.workload.keys:
            super().step()

    def act(self) -> None:
        """Randomly try to change a queue's settings or to submit a task, until the run starts to wind down."""
        if self.workload.is_draining or self.in_flight > 2:
            return
        if self.chance(10):
            self.request(lambda reply: None, m.SetQueue, self.random.bytes(16), QUEUES[0], {"max_length": 0}, "nobody")
        elif self.chance(30):
            self._submit()

    def _submit(self) -> None:
        """Submit one task, and record the request and its response. The payload names this client for the checker."""
        self._number += 1
        spec = Spec(self.random.bytes(16), TYPES[self.random.below(3)], f"{self.by}-{self._number}".encode(), QUEUES[0])
        self.workload.ids.append(spec.id)
        row = [spec.id.hex(), spec.payload.decode(), spec.type, spec.queue, spec.priority, False]
        key = self.workload.recorder.call(self.by, "submit", tasks=[row])

        def then(reply: Any) -> None:
            """Record the submission's outcome or error code in the history. An item of 0 means that the task was
            created.
            """
            if isinstance(reply, m.SubmitReply):
                answers = [SubmitOutcome(item if item == 0 else item[0]).name.lower() for item in reply.items]
                self.workload.recorder.answered(key, index=reply.index, answers=answers)
            else:
                self.workload.recorder.answered(key, error=reply.error[0])

        self.request(then, m.SubmitTask, [encode(spec)], False)
