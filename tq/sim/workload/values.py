"""The actors that write and follow stored values. ``checkers/values.py`` checks the log and the recorded reads."""

from typing import Any, Final

import attrs

from tq.model import cbor
from tq.model.enums import Outcome
from tq.model.task_spec import Spec, encode, parse
from tq.protocol import messages as m
from tq.protocol.grants import GrantRow, StepLogPage
from tq.sim.checkers.values import ValueRead
from tq.sim.workload.actor import Actor
from tq.sim.workload.session_worker import Run, SessionWorker
from tq.sim.workload.shared import Workload

TYPE: Final = "staged"
QUEUE: Final = "stages"
NAMES: Final = ("stage", "count")
TASKS_MAX: Final = 8
SLOTS: Final = 2
PASSED_RECORD: Final = 6


class ValueReader(Actor):
    """A client that submits tasks, and follows the values of the latest ones on any node."""

    def __init__(self, workload: Workload, name: str) -> None:
        super().__init__(workload, name)
        self._versions: dict[bytes, int] = {}  # The highest version that it has seen, by task ID

    def act(self) -> None:
        if self.workload.is_draining or self.in_flight > 1:
            return
        if len(self._versions) < TASKS_MAX and self.chance(10):
            id = self.random.bytes(16)
            self.request(lambda reply: self._on_submit(id, reply), m.SubmitTask, [encode(Spec(id, TYPE, b"", QUEUE))])
        elif self._versions and self.chance(30):
            id, min_index = (
                list(self._versions)[-1 - self.random.below(min(2, len(self._versions)))],
                self.highest_index,
            )
            fields = (id, None, self._versions[id], self.random.below(500), min_index)
            self.request(lambda reply: self._on_read(id, min_index, reply), m.GetValues, *fields)

    def _on_submit(self, id: bytes, reply: Any) -> None:
        if isinstance(reply, m.SubmitReply):
            self._versions[id] = 0

    def _on_read(self, id: bytes, min_index: int, reply: Any) -> None:
        if isinstance(reply, m.ValuesReply):
            values = {name: (version, bytes(data)) for name, version, _content_type, data in reply.values}
            self._versions[id] = max([self._versions[id], *[version for version, _data in values.values()]])
            self.workload.value_reads.append(ValueRead(id, min_index, reply.index, values))


@attrs.define
class _Run(Run):
    """An attempt that has ``record_count`` step records, and has made ``write_count`` writes."""

    record_count: int
    write_count: int = 0


class ValueWriter(SessionWorker[_Run]):
    """A worker that sets values directly and in step records. It repeats writes, also after its lease has ended."""

    def __init__(self, workload: Workload, name: str) -> None:
        super().__init__(workload, name, [TYPE], [QUEUE], SLOTS)
        self._sent: list[tuple[type[m.Message], tuple[Any, ...]]] = []

    def on_grants(self, grants: list[GrantRow]) -> None:
        for grant in grants:
            record_count = 0 if grant.step_log is None else len(StepLogPage.decode(grant.step_log).rows)
            run = self.runs[grant.fence] = _Run(parse(grant.spec).id, grant.fence, record_count)
            self._continue(run)

    def _continue(self, run: _Run) -> None:
        if self.workload.is_draining or self.chance(10):
            self.report(run, Outcome.COMPLETE, ["text/plain", b""])
            return
        if self.chance(15):
            self.report(run, Outcome.RELEASE, None)
            return
        if self._sent and self.chance(30):
            kind, fields = self._sent[-1 - self.random.below(min(6, len(self._sent)))]
        else:
            kind, fields = self._new_write(run)
            self._sent.append((kind, fields))
        run.request = (lambda _reply: self._continue(run), kind, fields)

    def _new_write(self, run: _Run) -> tuple[type[m.Message], tuple[Any, ...]]:
        run.write_count += 1
        name, data = NAMES[self.random.below(len(NAMES))], b"%d.%d" % (run.fence, run.write_count)
        write = [run.write_count, name, "text/plain", data]
        if self.chance(50):
            return m.Checkpoint, (self.session, [], [[run.id, run.fence, *write]])
        record = cbor.dumps([PASSED_RECORD, b"", name, 0, [], {"value": write}])
        # Some records take the number of a stored one, as if a replay had sent it again.
        number = run.record_count - 1 if run.record_count and self.chance(40) else run.record_count
        run.record_count = max(run.record_count, number + 1)
        return m.AppendSteps, (self.session, [[run.id, run.fence, number, record, None, True]])
