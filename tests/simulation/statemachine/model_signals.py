"""The reference model for signals. A mailbox is a list in the order of arrival."""

from dataclasses import dataclass, replace
from typing import Any

from tests.simulation.statemachine.model_named_limits import waits_for_step
from tests.simulation.statemachine.model_records import received_signal
from tests.simulation.statemachine.model_unwinding import has_begun
from tq import limits
from tq.errors import Conflict, InvalidRequest, InvalidState, NotFound, QueueFull, TqError
from tq.model.enums import FINAL_STATES, SubmitOutcome
from tq.model.task_spec import UNIQUE_PENDING, Spec, parse
from tq.statemachine import commands as c
lazy from tests.simulation.statemachine.model import Model, Task


@dataclass(frozen=True)
class Signal:
    name: str
    number: int
    time: int
    content_type: str
    data: bytes
    start: bytes | None  # The task to submit if the receiver completes without receiving the signal


class Signals:
    def __init__(self, model: Model) -> None:
        self.model = model
        # (operation, address, name) -> (expiry time, value, response)
        self.sent: dict[tuple[bytes, bytes | str, str], tuple[int, tuple[str, bytes], list[Any]]] = {}

    def send(self, command: c.Signal) -> Any:
        model, address, start = self.model, command.to, None
        if isinstance(address, bytes) and len(address) != limits.ID_BYTES:
            start, spec = address, model.read_spec(address)
            if spec is None or not _can_start(spec):
                return InvalidRequest("")
            address = spec.unique[0]
        key, value = (command.operation, address, command.name), (command.content_type, command.data)
        if key in self.sent:
            _, first_value, (id, _, has_started) = self.sent[key]
            return [id, False, has_started] if value == first_value else Conflict("")
        id = address if isinstance(address, bytes) else self._holder(address)
        if id is None and start is None:
            id = min(model.holders(address, cancelling=True), default=None)
        if id is not None and start is not None and model.has_other_type(id, spec):
            return Conflict("")
        has_started = id is None and start is not None
        if has_started:
            id = Conflict("") if command.queue not in ("", spec.queue) else self._submit(start)
            if isinstance(id, TqError):
                return id
        task = model.tasks.get(id)
        if task is None:
            return NotFound("")
        if command.queue not in ("", task.spec.queue):
            return Conflict("")
        if not _can_receive(task):
            return InvalidState("")
        if not self._deliver(task, Signal(command.name, 0, model.time, *value, None if has_started else start)):
            return QueueFull("")
        self.sent[key] = (model.time + model.cluster_settings.tombstone_keep_ms, value, [id, True, has_started])
        return [id, True, has_started]

    def on_step(self, task: Task, row: bytes) -> None:
        """Remove the signal that a new step record has received."""
        task.mailbox = [signal for signal in task.mailbox if (signal.name, signal.number) != received_signal(row)]

    def forward_unread(self, task: Task) -> None:
        """Treat the unread signals that came with a task as if they had been sent just after the completion."""
        unread = [signal for signal in task.mailbox if signal.start is not None]
        if not unread:
            return
        holder = self._holder(parse(unread[0].start).unique[0])
        if holder and self.model.has_other_type(holder, parse(unread[0].start)):
            return
        id = holder or self._submit(unread[0].start)
        receiver = None if isinstance(id, TqError) else self.model.tasks.get(id)
        if receiver is None or not _can_receive(receiver) or (holder and receiver.spec.queue != task.spec.queue):
            return
        for signal in unread:
            has_started = holder is None and signal is unread[0]
            if not self._deliver(receiver, replace(signal, start=None) if has_started else signal):
                return
            task.mailbox.remove(signal)

    def _holder(self, key: str) -> bytes | None:
        return min(self.model.holders(key), default=None) or self.model.key_limits.timed_unique_holder(key)

    def _submit(self, raw: bytes) -> bytes | TqError:
        item = self.model.submit(c.Submit([raw]))[0]
        if item == 0 or item[0] == SubmitOutcome.CREATED:
            return parse(raw).id
        return item[3] or Conflict("")

    def _deliver(self, task: Task, signal: Signal) -> bool:
        size = sum(len(one.data) + len(one.start or b"") for one in (*task.mailbox, signal))
        if len(task.mailbox) == limits.MAILBOX_SIGNALS_MAX or size > limits.MAILBOX_BYTES_MAX:
            return False
        task.signal_count += 1
        task.has_had_start_signal |= signal.start is not None
        task.mailbox.append(replace(signal, number=task.signal_count))
        if (task.reason == "asleep" or waits_for_step(task)) and self.has_awaited(task):
            self.model.waits.wake(task)
        return True

    @staticmethod
    def has_awaited(task: Task) -> bool:
        """Return whether the mailbox has a signal that the task's latest wait lists."""
        _fence, body = task.awaited
        return any(signal.name in names for names in body[4:] for signal in task.mailbox)


def _can_start(spec: Spec) -> bool:
    holds_key_until_end = spec.unique is not None and spec.unique[1] != UNIQUE_PENDING and spec.unique_ms is None
    return holds_key_until_end and not spec.promise and not spec.depends_on and spec.debounce is None


def _can_receive(task: Task) -> bool:
    if task.is_cleaning_up:
        return task.unwinding is not None and (task.reason == "asleep" or has_begun(task))
    return task.state not in FINAL_STATES and not task.spec.promise
