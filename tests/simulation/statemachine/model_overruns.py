"""The reference model for attempts whose handlers may outlive them."""

from dataclasses import dataclass

from tests.simulation.statemachine import model_records
from tests.simulation.statemachine.model_key_limits import keys_of, order_key_of
from tq.model.enums import CRON_HEADER, Feature, State
from tq.model.task_spec import UNIQUE_PENDING, Spec
lazy from tests.simulation.statemachine.model import Model, Task
lazy from tests.simulation.statemachine.model_named_limits import Charge
lazy from tq.statemachine.commands import OverrunsEnd


@dataclass
class Overrun:
    spec: Spec
    charges: list[Charge]
    is_in_queue: bool  # It counts toward its queue's concurrency.
    schedule: str | None

    @property
    def unique_key(self) -> str | None:
        key, during = self.spec.unique or (None, UNIQUE_PENDING)
        return key if during != UNIQUE_PENDING and self.spec.unique_ms is None else None


class Overruns:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.by_attempt: dict[tuple[bytes, int], Overrun] = {}  # By session and fence
        self.ended_early: set[tuple[bytes, int]] = set()

    def __iter__(self):
        return iter(self.by_attempt.values())

    def begin(self, task: Task) -> None:
        model, spec, attempt = self.model, task.spec, (task.session, task.fence)
        if task.state is not State.RUNNING or Feature.OVERRUNS not in model.sessions[task.session].types:
            return
        if attempt in self.ended_early:
            self.ended_early.remove(attempt)
            return
        name = dict(spec.headers).get(CRON_HEADER)
        cron = model.crons.crons.get(name)
        is_run = cron is not None and cron["plan"]["overlap"] != "allow" and task.id in cron["live"]
        is_in_queue = "concurrency" in model.settings(spec.queue)
        overrun = Overrun(spec, model.named_limits.keep_slots(task), is_in_queue, name if is_run else None)
        has_key = order_key_of(spec) or spec.concurrency_key or overrun.unique_key
        is_durable = any(model_records.asks_for_cleanup(row) for _time, row in task.step_log[:1])
        if has_key or overrun.charges or is_in_queue or is_run or is_durable:
            self.by_attempt[attempt] = overrun

    def end_reported(self, command: OverrunsEnd) -> None:
        for id, fence in command.items:
            task = self.model.running_task(id, fence)
            if task is not None and task.session == command.session:
                self.ended_early.add((command.session, fence))
            else:
                self.end(command.session, fence)

    def end_all(self, session: bytes) -> None:
        for owner, fence in sorted({*self.by_attempt, *self.ended_early}):
            if owner == session:
                self._release(session, fence)

    def end(self, session: bytes, fence: int) -> None:
        overrun = self.by_attempt.get((session, fence))
        self._release(session, fence)
        task = overrun and self.model.tasks.get(overrun.spec.id)
        if task is None or any(other.spec.id == task.id for other in self):
            return
        if task.unwinding and (task.state, task.fence, task.attempt) == (State.SCHEDULED, fence, 0):
            task.due = task.due if task.successor_wait else min(task.due, self.model.time)

    def _release(self, session: bytes, fence: int) -> None:
        self.ended_early.discard((session, fence))
        overrun, model = self.by_attempt.get((session, fence)), self.model
        if overrun is None:
            return
        while overrun.charges:
            model.named_limits.give_back(overrun.charges, 0, {})
        del self.by_attempt[session, fence]
        model.key_limits.used |= {key: model.time for key in keys_of(overrun.spec) if key[0] == "slots"}
        runs = model.crons.crons.get(overrun.schedule, {}).get("live", [])
        model.waits.wake_successors([*(model.holders(overrun.unique_key) if overrun.unique_key else ()), *runs])

    def holds_order_key(self, spec: Spec) -> bool:
        return any(order_key_of(overrun.spec) == order_key_of(spec) for overrun in self)

    def find_predecessor(self, spec: Spec) -> bytes | None:
        key = spec.unique[0] if spec.unique and spec.unique_ms is None else None
        name, overruns = dict(spec.headers).get(CRON_HEADER), [each for _, each in sorted(self.by_attempt.items())]
        found = [each for each in overruns if key and each.unique_key == key]
        found += [each for each in overruns if name and (each.schedule, each.spec.type) == (name, spec.type)]
        return found[0].spec.id if found else None
