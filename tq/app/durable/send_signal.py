"""Sends a signal. In a task, this is recorded like a submission (``submits.py``), so a replay does not repeat it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

from tq.app.durable.context import context_outside_step
from tq.app.durable.early_submits import note_submission
from tq.app.durable.fingerprints import Fingerprint, Fingerprinter
from tq.app.durable.interfaces import SignalInterface
from tq.app.durable.parent_task import as_parent
from tq.app.durable.step_call import DurableOperation
from tq.app.durable.step_keys import digest
from tq.app.durable.submits import create_operation, store_start
from tq.app.effects import Effects, client_call
from tq.app.serialization.coercion import call_coercing
from tq.app.serialization.custom_codecs import guarded, is_randomized
from tq.app.serialization.set_order import sorting_random_sets
from tq.app.workflows.nodes import TaskNode
from tq.client.ids import TaskId, to_bytes, to_text
from tq.client.models import Submitted
from tq.client.operations.signals import reject_signal_in_outbox
from tq.client.sync_client import Client
from tq.client.task_records import Unique
from tq.errors import Conflict
from tq.model import step_record

Receiver = TaskId | Unique | TaskNode


def send(signal: SignalInterface, to: Receiver, value: Any, idempotency_key: str | None) -> Effects[str]:
    """Send a signal unless an earlier run of the calling task already sent it, and return the receiver's ID.

    What is recorded depends on the caller:

    - Outside a task, or inside a step, nothing is recorded.
    - A task that has no step history yet keeps the call in memory. Its first step, if it has one, records the call.
    - A task with a step history records the call after sending it. A crash in between would send the signal again,
      so the idempotency key defaults to the call's step ID, which is the same in every run.
    """
    # A signal cannot be sent through a transactional outbox. Check for one here, because the client may run in another
    # thread, which cannot see the caller's transaction.
    reject_signal_in_outbox(signal.name)
    signal.check_raw(value)
    codec = signal.app.codec
    with nullcontext() if idempotency_key is None else sorting_random_sets():  # The brokers compare the bytes.
        value, (content_type, data) = call_coercing(guarded(codec).encode, value, signal.hint)
    address = to.own_spec() if isinstance(to, TaskNode) else to

    def request(key: str | None) -> Effects[bytes]:
        try:
            call = client_call(
                signal.app, Client.signal, address, signal.name, data, content_type=content_type, idempotency_key=key
            )
            sent = yield from as_parent(context, call)
        except Conflict as conflict:
            receiver = conflict.detail.get("receiver")  # That of the first signal with this key.
            # The brokers keep only a hash of the first signal's bytes. A difference proves nothing if the codec is
            # randomized, or if the key was derived from the value, in which case an earlier run sent this signal.
            if receiver is None or (key == idempotency_key and not is_randomized(codec, value, signal.hint, data)):
                raise
            return to_bytes("id", receiver)
        return to_bytes("id", sent.id)

    context = context_outside_step()
    if context is None:
        return to_text((yield from request(idempotency_key)))
    name, fingerprint = f"send {signal.name}", _fingerprint(signal, to, value, data)
    if context.step_log is None:
        id = yield from request(idempotency_key)
        note_submission(context, (name, fingerprint, [Submitted(id)]))
        return to_text(id)
    operation = create_operation(context, name, fingerprint)
    operation.arguments = ((to, value), {})
    return to_text((yield from _send_durably(operation, request, idempotency_key)))


def _fingerprint(signal: SignalInterface, to: Receiver, value: Any, data: bytes) -> Fingerprint:
    fingerprinter = Fingerprinter()
    if isinstance(to, TaskNode):
        fingerprinter.add_call(to.call)
    else:
        fingerprinter.add_key(digest(to.key.encode()) if isinstance(to, Unique) else to_bytes("to", to))
    fingerprinter.add_signal(signal.name, signal.app.codec, value, signal.hint, data)
    return fingerprinter.finish(lambda keys: digest(b"send\0", *keys))


def _send_durably(
    operation: DurableOperation, request: Callable[[str], Effects[bytes]], idempotency_key: str | None
) -> Effects[bytes]:
    def send_and_record() -> Effects[bytes]:
        yield from store_start(operation)
        id = yield from request(idempotency_key or to_text(operation.step_id()))
        operation.append(step_record.encode_tasks(operation.key, operation.name, [id]))
        return id

    is_recorded = yield from operation.begin(is_step=False)
    if operation.has_outcome:  # An earlier run recorded an error, for example because the receiver had finished.
        operation.replay()  # This raises the error.
    return operation.ids[0] if is_recorded else (yield from operation.perform(send_and_record()))
