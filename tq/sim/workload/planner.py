"""An actor whose tasks return groups in two requests, and whose attempts often end before they report the group.

Every attempt returns other members. The actor runs them too, and checks that none starts while its workflow is staged.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from tq import limits
from tq.model.enums import Outcome
from tq.model.task_spec import Spec, encode, parse
from tq.model.workflow_parts import DELEGATED_STRICT_GROUP, PartRole, WorkflowBatch
from tq.protocol import messages as m
from tq.protocol.grants import GrantRow
from tq.sim.checkers.violation import InvariantViolation
from tq.sim.workload.session_worker import Run, SessionWorker
from tq.sim.workload.shared import Workload

QUEUE: Final = "plans"
OWNER_TYPE: Final = "plan"
MEMBER_TYPE: Final = "planned"
SLOTS: Final = 3
OWNERS_MAX: Final = 6
MEMBERS_PER_REQUEST: Final = 2
OPEN_MS: Final = 10_000


class Planner(SessionWorker[Run]):
    """A worker that submits its own tasks. A member's payload is its group's ID in hexadecimal."""

    def __init__(self, workload: Workload, name: str) -> None:
        super().__init__(workload, name, [OWNER_TYPE, MEMBER_TYPE], [QUEUE], SLOTS)
        self._owner_count = 0
        self._staged_groups: set[bytes] = set()  # The broker has shown them as staged, and nothing has activated them.

    def act(self) -> None:
        super().act()
        if self._owner_count < OWNERS_MAX and not self.workload.is_draining and not self.runs and self.chance(20):
            self._owner_count += 1
            self.request(lambda _reply: None, m.SubmitTask, [encode(Spec(self._new_id(), OWNER_TYPE, b"", QUEUE))])

    def on_grants(self, grants: list[GrantRow]) -> None:
        for grant in grants:
            spec = parse(grant.spec)
            run = self.runs[grant.fence] = Run(spec.id, grant.fence)
            if bytes.fromhex(bytes(spec.payload).decode()) in self._staged_groups:
                raise InvariantViolation(f"task {spec.id.hex()} has started, although its workflow was not reported")
            if spec.type == OWNER_TYPE and grant.inputs is None:
                self._send_members(run, self._new_id(), is_first=True)
            else:
                self.report(run, Outcome.COMPLETE, ["", b""])

    def _send_members(self, run: Run, group: bytes, *, is_first: bool) -> None:
        ids = [self._new_id() for _ in range(MEMBERS_PER_REQUEST)]
        specs = [encode(Spec(id, MEMBER_TYPE, group.hex().encode(), QUEUE)) for id in ids]
        groups = [[group, "plan" if is_first else None, OPEN_MS if is_first else None, ids, []]]
        parts = [[len(ids), int(PartRole.STEP)]] if is_first else []
        batch = WorkflowBatch(group, int(not is_first), parts, not is_first, [run.id, run.fence])
        on_reply = partial(self._read_member, run, group, ids[0]) if is_first else partial(self._end, run, group)
        run.request = (on_reply, m.SubmitTask, (specs, True, groups, None, None, list(batch)))

    def _read_member(self, run: Run, group: bytes, member: bytes, reply: m.SubmitReply) -> None:
        def on_reply(reply: m.GetReply) -> None:
            if reply.task["reason"] == "staged":  # The cluster may still have an older format.
                self._staged_groups.add(group)
            if not self._interrupt(run):
                self._send_members(run, group, is_first=False)

        run.request = (on_reply, m.GetTask, (member, 0, reply.index))

    def _end(self, run: Run, group: bytes, reply: m.SubmitReply) -> None:
        def report(_reply: Any = None) -> None:
            self.report(run, Outcome.FOLLOW, [group, DELEGATED_STRICT_GROUP])

        if self._interrupt(run):
            return
        self._staged_groups.discard(group)
        if self.chance(50):
            run.request = (report, m.GetStates, ([group], reply.index))  # This activates the workflow early.
        else:
            report()

    def _interrupt(self, run: Run) -> bool:
        """Sometimes end an attempt without a report of its workflow. Return whether it has ended."""
        if self.workload.is_draining or self.chance(70):
            return False
        if self.chance(50):
            self.report(run, Outcome.RELEASE, None)
        elif self.chance(50):
            self.report(run, Outcome.FAIL, [["Interrupted", "", ""], True, None])
        else:
            del self.runs[run.fence]
        return True

    def _new_id(self) -> bytes:
        return self.random.bytes(limits.ID_BYTES)
