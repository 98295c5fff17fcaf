"""Records an ``enqueue()`` or ``on_commit(task).submit()`` in the step history of the task that makes the call.

A call inside a transaction may never be sent, and an outbox can roll it back. Its record then has no task ID and only
marks the call's place, so each replay sends the call again under the same ID.
"""

from __future__ import annotations

from collections.abc import Callable
from uuid import UUID

from tq.calls.definition import TaskCall
from tq.calls.effects import Effects, run_effects
from tq.client.ids import TaskId, to_bytes, to_text
from tq.client.models import Submitted
from tq.client.operations.outbox import current_outbox
from tq.durable.context import DurableContext
from tq.durable.operations.fingerprints import Fingerprinter
from tq.durable.operations.keys import digest
from tq.durable.operations.submits import create_operation, perform_submission, store_start
from tq.model import step_record
from tq.util.running_task import unrecorded_clock


def must_record(context: DurableContext) -> bool:
    """Return whether the task records a call that it makes now. A plain task does so from its first step on."""
    step_log = context.step_log
    return step_log is not None and step_log.history.is_strict and not step_log.is_in_prelude


class RecordedCall:
    """One call in one run of a task. Creating it replays the call's record, and raises a stored error."""

    def __init__(self, context: DurableContext, call: TaskCall, payload: bytes) -> None:
        fingerprinter = Fingerprinter()
        fingerprinter.add_call(call, payload)
        fingerprint = fingerprinter.finish(lambda keys: digest(b"enqueue\0", *keys))
        self._operation = operation = create_operation(context, call.definition.name, fingerprint)
        operation.arguments = (call.args, dict(call.kwargs))
        self._has_record = run_effects(operation.begin(is_step=False))
        if operation.has_outcome:
            operation.replay()
        self.was_sent = self._has_record and bool(operation.ids)
        operation.step_log.exclude_old_workers()  # Each of their replays would repeat the call.

    def choose_id(self, explicit_id: TaskId | None) -> str:
        """Return the task's ID, which is the same in every replay."""
        if self.was_sent:
            return to_text(self._operation.ids[0])
        if explicit_id is not None:
            return to_text(to_bytes("id", explicit_id))
        # The parent's timestamp keeps the two together in listings. Only version 7 would claim it as the enqueue time.
        return str(UUID(bytes=self._operation.context.id_bytes[:6] + self._operation.step_id()[6:], version=4))

    def defer(self) -> None:
        """Mark the place of a call that is sent only if its transaction commits."""
        if not self._has_record:
            self._record([])

    def send(self, submit: Callable[[], Submitted | None], id: str) -> Submitted | None:
        """Call ``submit``, which returns None if an earlier run has submitted the task ``id``."""

        def send_and_record() -> Effects[Submitted | None]:
            yield from store_start(self._operation)
            submitted = submit()
            if current_outbox() is None:
                self._record([to_bytes("id", id if submitted is None else submitted.id)])
            else:
                self.defer()
            return submitted

        if not self._has_record:
            return run_effects(perform_submission(self._operation, send_and_record()))
        with unrecorded_clock():
            return run_effects(send_and_record())

    def _record(self, ids: list[bytes]) -> None:
        operation = self._operation
        operation.append(step_record.encode_tasks(operation.key, operation.name, ids), continues=not self._has_record)
        self._has_record, operation.needs_start_record = True, False
