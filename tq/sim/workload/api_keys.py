"""Actors that manage API keys, and that attempt operations which their keys do not permit."""

from typing import Any, Final

from tq.auth import api_keys
from tq.errors import from_wire
from tq.model.task_spec import Spec, encode
from tq.protocol import messages as m
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import QUEUES, TYPES, Workload, submission_answers, submission_row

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

    def __init__(self, workload: Workload, name: str) -> None:
        super().__init__(workload, name)
        self._keys = {name: api_keys.new(self.random) for name in PERMISSIONS}
        self._is_revoked = False

    def act(self) -> None:
        """Create the next missing API key. Once all exist, revoke one, at the latest when the run is ending."""
        if self.in_flight:
            return
        missing = [name for name in self._keys if name not in self.workload.keys]
        if missing:
            self._create(missing[0])
        elif not self._is_revoked and (self.workload.is_draining or self.chance(2)):
            self.request(self._on_revoked, m.Keys, "revoke", {"key": REVOKED_CLIENT})

    def _create(self, name: str) -> None:
        key = self._keys[name]

        def on_reply(reply: Any) -> None:
            if isinstance(reply, m.KeysReply):
                self.workload.keys[name] = key

        fields = {"id": key.id, "name": name, "secret": ["sha256", key.hash], "permissions": PERMISSIONS[name]}
        self.request(on_reply, m.Keys, "create", fields)

    def _on_revoked(self, reply: Any) -> None:
        """Note whether the broker confirmed the revocation. After an error reply, ``act`` sends it again."""
        self._is_revoked = isinstance(reply, m.KeysReply)


class RestrictedClient(Actor):
    """An actor that submits tasks and changes queues regardless of its permissions.

    ``checkers/permissions.py`` checks which of its requests reached the log.
    """

    def __init__(self, workload: Workload, name: str) -> None:
        super().__init__(workload, name)
        self._submitted_count = 0

    def step(self) -> None:
        """Run the actor, but only once its API key has been created."""
        if self.name in self.workload.keys:
            super().step()

    def act(self) -> None:
        """At random, try to change a queue's settings or to submit a task, even if the key does not permit it.

        A checker later verifies that no forbidden request reached the log.
        """
        if self.workload.is_draining or self.in_flight > 2:
            return
        if self.chance(10):
            # The arguments are an operation ID, the queue, the new settings and the author's name. The reply is
            # ignored.
            self.request(lambda reply: None, m.SetQueue, self.random.bytes(16), QUEUES[0], {"max_length": 0}, "nobody")
        elif self.chance(30):
            self._submit()

    def _submit(self) -> None:
        """Submit one task, and record the request and its response. The payload names this client for the checker."""
        self._submitted_count += 1
        spec = Spec(
            self.random.bytes(16),
            TYPES[self.random.below(3)],
            f"{self.name}-{self._submitted_count}".encode(),
            QUEUES[0],
        )
        self.workload.ids.append(spec.id)
        row = submission_row(spec, spec.payload.decode(), is_order_exempt=False)
        history_key = self.workload.recorder.call(self.name, "submit", tasks=[row])

        def on_reply(reply: Any) -> None:
            if isinstance(reply, m.SubmitReply):
                answers = submission_answers(reply)
                self.workload.recorder.answered(history_key, index=reply.index, answers=answers)
            else:
                self.workload.recorder.answered(history_key, error=from_wire(reply.error).code)

        # The last argument says that the submission need not be atomic.
        self.request(on_reply, m.SubmitTask, [encode(spec)], False)
