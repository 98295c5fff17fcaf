"""Who hands out keys, and somebody who may do less than he tries."""

from __future__ import annotations

from typing import Any, Final

from tq.auth import api_keys
from tq.model.enums import SubmitOutcome
from tq.model.task_spec import Spec, encode
from tq.protocol import messages as m
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import QUEUES, TYPES, Stage

LEAVER: Final = "x1"  # its key is revoked in the middle
LOOKER: Final = "x2"  # may only look
HANDED_OUT: Final = {
    "c0": ["submit", "read", "operate"],
    "w0": ["work"],
    LEAVER: ["submit"],
    LOOKER: ["read"],
}


class Keeper(Actor):
    """Gives some of the crowd their keys while they work, and takes one back; asks again when it heard nothing."""

    def __init__(self, stage: Stage, by: str) -> None:
        super().__init__(stage, by)
        self._made = {name: api_keys.new(self.random) for name in HANDED_OUT}
        self._is_revoked = False

    def act(self) -> None:
        if self.in_flight:
            return
        missing = [name for name in self._made if name not in self.stage.keys]
        if missing:
            self._create(missing[0])
        elif not self._is_revoked and (self.stage.is_draining or self.chance(2)):
            self.ask(self._revoked, m.Keys, "revoke", {"key": LEAVER})

    def _create(self, name: str) -> None:
        key = self._made[name]

        def then(reply: Any) -> None:
            if isinstance(reply, m.KeysReply):
                self.stage.keys[name] = key

        asked = {"id": key.id, "name": name, "secret": ["sha256", key.hash], "permissions": HANDED_OUT[name]}
        self.ask(then, m.Keys, "create", asked)

    def _revoked(self, reply: Any) -> None:
        self._is_revoked = isinstance(reply, m.KeysReply)


class Outsider(Actor):
    """Submits and pauses as long as it has a connection, whatever its key may do. What comes of it is
    judged by the log (``sim/checkers/permissions.py``)."""

    def __init__(self, stage: Stage, by: str) -> None:
        super().__init__(stage, by)
        self._number = 0

    def step(self) -> None:
        if self.by in self.stage.keys:
            super().step()

    def act(self) -> None:
        if self.stage.is_draining or self.in_flight > 2:
            return
        if self.chance(10):
            self.ask(lambda reply: None, m.SetQueue, self.random.bytes(16), QUEUES[0], {"max_length": 0}, "nobody")
        elif self.chance(30):
            self._submit()

    def _submit(self) -> None:
        self._number += 1
        spec = Spec(self.random.bytes(16), TYPES[self.random.below(3)], f"{self.by}-{self._number}".encode(), QUEUES[0])
        self.stage.ids.append(spec.id)
        row = [spec.id.hex(), spec.payload.decode(), spec.type, spec.queue, spec.priority, False]
        key = self.stage.recorder.call(self.by, "submit", tasks=[row])

        def then(reply: Any) -> None:
            if isinstance(reply, m.SubmitReply):
                answers = [SubmitOutcome(item if item == 0 else item[0]).name.lower() for item in reply.items]
                self.stage.recorder.answered(key, index=reply.index, answers=answers)
            else:
                self.stage.recorder.answered(key, error=reply.error[0])

        self.ask(then, m.SubmitTask, [encode(spec)], False)
