"""Sends signals, and receives them in a durable task.

Receiving has two phases, so that a call that is cancelled never takes a signal with it:

1. The call waits until the mailbox has a signal, and reserves it, which hides it from the task's other coroutines and
   threads. The end of this wait is delivered in order like any other outcome. A cancellation until then only gives up
   the reservation.
2. Without yielding to the event loop again, the call records the signal and returns its value. Storing that record
   removes the signal from the mailbox (``tq/model/signal_record.py``).

A history can end between the phases. The signal is then still in the mailbox, and a replay repeats both phases. After
``continue_as_new`` has been called, the second phase is delayed, so that the signal is left for the next run.

``first`` reserves a winning signal in the same way, and hands the reservation to the call that receives it.

A signal that cannot be decoded pauses the task (``tq/durable/operations/pauses.py``). If an operator or its declaration
skips it, it gets a record of its own, so that its value is not lost.
"""

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, Final, NamedTuple

from tq import limits
from tq.attempt.outcomes import cluster_too_old
from tq.calls.effects import Effects, client_call
from tq.calls.nodes import TaskNode
from tq.client.ids import TaskId, to_bytes, to_text
from tq.client.models import Submitted
from tq.client.operations.signals import UnreadSignal, reject_signal_in_outbox
from tq.client.sync_client import Client
from tq.client.task_records import Unique
from tq.durable.context import DurableContext, context_outside_step
from tq.durable.errors.restore import is_malformed
from tq.durable.history.entries import Entry
from tq.durable.operations import stored_defaults
from tq.durable.operations.continuation import must_hold_signal
from tq.durable.operations.effects import Alarm
from tq.durable.operations.fingerprints import Fingerprint, Fingerprinter
from tq.durable.operations.forgotten_work import check_forgotten
from tq.durable.operations.interfaces import SignalInterface
from tq.durable.operations.keys import digest
from tq.durable.operations.operation import DurableOperation
from tq.durable.operations.pauses import pause_unless_skipped
from tq.durable.operations.race import Contender
from tq.durable.operations.refused_waits import context_for_wait
from tq.durable.operations.submit_records import as_parent, note_submission
from tq.durable.operations.submits import create_operation, store_start
from tq.durable.operations.waits import resume_deadline, start_wait, to_timeout_ms, watch
from tq.durable.replay.branches import IS_HANDLING_SIGNAL
from tq.durable.replay.warnings import warn_invalid_signal
from tq.errors import Conflict, NotInHandler, Unsupported, WaitTimeout
from tq.model import signal_record, step_record
from tq.model.task_spec import JSON
from tq.serialization.coercion import call_coercing
from tq.serialization.custom_codecs import guarded, is_randomized
from tq.serialization.set_order import sorting_random_sets
from tq.util.units import Seconds

_NAME_PREFIX: Final = "receive "
_HOLD_POLL_S: Final = 0.05


class _Arrival(NamedTuple):
    """An unread signal with its decoded value, and whether decoding it has called ``now()``."""

    unread: UnreadSignal
    value: Any
    reads_clock: bool


def receive(signal: SignalInterface, timeout: Seconds | None) -> Effects[Any]:
    """Return the value that this call received in an earlier run, or else wait for the next signal."""
    context = context_for_wait("receive a signal")
    if context is None:
        raise NotInHandler(f"cannot receive signal {signal.name!r} outside a running task, because it has no mailbox.")
    timeout_ms = None if timeout is None else max(0, to_timeout_ms(timeout) or 0)
    return (yield from SignalSource(signal, context).receive(timeout_ms))


def contend(signal: SignalInterface, context: DurableContext) -> Contender:
    """Prepare a signal for ``first()``, which waits for whichever of several tasks and signals is ready first.

    The returned candidate watches the mailbox without consuming anything. Only if the signal wins does ``first()`` call
    ``receive``, which consumes it.
    """
    source = SignalSource(signal, context)
    return Contender(source.key, source, source.receive, source)


def with_default_value(unread: UnreadSignal) -> UnreadSignal:
    """Give a signal that an HTTP request without a body has sent the value JSON null."""
    return unread if unread.data or unread.content_type else unread._replace(content_type=JSON, data=b"null")


def decode_signal(signal: SignalInterface, unread: UnreadSignal) -> Any:
    """Deserialize a signal's value. Raises an exception if the value does not have the signal's declared type."""
    value = guarded(signal.app.codec).decode(unread.data, unread.content_type, signal.hint)
    # The default codec does not check bytes and None against the declared type.
    signal.check_raw(value)
    return value


def _wait(
    operation: DurableOperation, source: SignalSource, timeout_ms: int | None, *, is_recorded: bool
) -> Effects[_Arrival]:
    """Wait for the next signal and reserve it for this call. Raises ``WaitTimeout``.

    ``is_recorded`` means that an earlier run recorded the start of this wait in the step history. If it did not, the
    start is recorded now, in the format of a wait for an empty list of tasks. The timeout counts from when that record
    was stored, so every replay has the same deadline.

    An earlier run may have finished the wait (``has_ended``) and stopped before it recorded the signal. The signal then
    arrived in time and is still in the mailbox, so no deadline applies.
    """
    step_log = operation.step_log
    if not is_recorded:
        deadline_ms = yield from start_wait(operation, [], timeout_ms)
    elif operation.has_ended:
        deadline_ms = None
    else:
        deadline_ms = yield from resume_deadline(operation, source.app, timeout_ms)
    arrival = yield from source.wait_and_reserve(operation, deadline_ms)
    # The end of the wait has no record of its own. The task's next record mentions it, so that a replay ends the task's
    # concurrent operations in the same order.
    step_log.note_end_in_next_record(operation.key)
    return arrival


def _is_receive(entry: Entry) -> bool:
    """Return whether the entry records a ``receive`` call. Only such an entry can supply a signal's value."""
    return entry.first_record.name.startswith(_NAME_PREFIX)


def _encode_receipt(key: bytes, name: str, signal: SignalInterface, unread: UnreadSignal) -> bytes:
    """Encode the step record that holds a signal's value. Storing it removes the signal from the mailbox.

    ``key`` identifies the call in the step history, and ``name`` is the step's displayed name. The 0 is the step's
    duration in milliseconds.
    """
    return signal_record.encode(key, name, 0, unread.content_type, unread.data, signal.name, unread.number)


class SignalSource:
    """Looks in the running task's mailbox for signals with one name, on behalf of one ``receive()`` or ``first()``."""

    def __init__(self, signal: SignalInterface, context: DurableContext) -> None:
        self.app = signal.app
        self.signal_name = signal.name
        self.name = _NAME_PREFIX + signal.name  # The name and key of the call's step record.
        self.key = digest(b"signal\0", signal.name.encode())
        self._signal = signal
        self._context = context
        self._step_log = context.ensure_step_log()
        # When the current wait times out, on the cluster's clock. None means no limit.
        self._deadline_ms: int | None = None
        self._peeked: UnreadSignal | None = None  # The signal that `peek` found last.
        self._reserved_number: int | None = None  # The mailbox number of the signal that this call has reserved.
        self._arrival: _Arrival | None = None  # The signal that this call has decoded last.
        IS_HANDLING_SIGNAL.set(False)

    def receive(self, timeout_ms: int | None = None) -> Effects[Any]:
        """Replay this call's outcome, or else wait for a signal, record it and return its value."""
        operation = DurableOperation(
            self._context, self.name, self.key, self._signal.hint, can_use=_is_receive, result_codec=self.app.codec
        )
        operation.decodes_signal = True
        try:
            is_recorded = yield from operation.begin()
            if operation.has_outcome:
                value = operation.replay()
            else:
                arrival = yield from operation.perform(_wait(operation, self, timeout_ms, is_recorded=is_recorded))
                while must_hold_signal(self._context, self.signal_name):
                    yield Alarm().sleep(self._step_log, _HOLD_POLL_S)
                    self._step_log.check_open()
                extras = stored_defaults.to_extras(
                    self._step_log, self.app.codec, arrival.value, arrival.unread.data, is_signal=True
                )
                operation.append(_encode_receipt(operation.key, operation.name, self._signal, arrival.unread), **extras)
                self._reserved_number = None  # The signal must stay hidden, because its record may not be stored yet.
                # The wait stored no readings, because it could have discarded the signal. Replays need them.
                value = self._decode(arrival.unread) if arrival.reads_clock else arrival.value
            IS_HANDLING_SIGNAL.set(True)
            return value
        finally:
            self.release()

    def peek(self, wait_s: float) -> Effects[int | None]:
        """Find the oldest signal that no other call has reserved, and keep it in ``_peeked``.

        Return the cluster time at which it was stored, or None if no signal arrives within ``wait_s`` seconds.
        """
        after = 0
        while (unread := (yield from self._fetch(after, round(wait_s * 1000)))) is not None:
            after = unread.number
            if unread.number == self._reserved_number or unread.number not in self._step_log.waits.claimed_signals:
                self._peeked = unread
                return unread.time_ms
        return None

    def wait_and_reserve(self, operation: DurableOperation, deadline_ms: int | None) -> Effects[_Arrival]:
        """Wait for the next signal, reserve it for this call and return it.

        Raises ``WaitTimeout`` if none arrives by the log time ``deadline_ms``.
        """
        self._deadline_ms = deadline_ms
        while not (yield from watch(operation, [self], deadline_ms, self._finish)):
            pass  # Another thread has reserved the signal first, or it was discarded.
        assert self._arrival is not None
        return self._arrival

    def reserve_peeked(self) -> int | None:
        """Reserve and decode the signal that ``peek`` found, and return its number.

        Return None if a concurrent call has reserved it first, or if it was discarded. Raises ``Stopped`` if it cannot
        be decoded, which pauses the task.
        """
        unread = self._peeked
        assert unread is not None
        if not self.reserve(unread.number):
            return None
        if self._arrival is None or self._arrival.unread.number != unread.number:
            try:
                readings = self._step_log.unrecorded_readings
                value = self._decode(unread)
                self._arrival = _Arrival(unread, value, self._step_log.unrecorded_readings > readings)
            except Exception as error:  # noqa: BLE001 - a custom codec can raise anything
                key = digest(b"discard\0", unread.number.to_bytes(8))
                may_skip = self._signal.invalid == "skip"
                if not (may_skip and is_malformed(self.app.codec, lambda: self._decode(unread), error)):
                    pause_unless_skipped(self._step_log, key, f"signal {self.signal_name}", error)
                self._discard(key, unread, error)
                return None
        return unread.number

    def reserve(self, number: int) -> bool:
        """Hide a signal from the task's concurrent calls. Return False if one of them has already reserved it."""
        claimed = self._step_log.waits.claimed_signals
        with self._step_log.writer.lock:
            self.release()
            if number in claimed:
                return False
            claimed.add(number)
            self._reserved_number = number
        return True

    def release(self) -> None:
        """Make the reserved signal available to other calls again, because this call will not consume it."""
        if self._reserved_number is not None:
            self._step_log.waits.claimed_signals.discard(self._reserved_number)
            self._reserved_number = None

    def _finish(self, source_index: int | None) -> Effects[bool]:
        """Return whether this call has reserved a signal. ``source_index`` is None if the deadline came first."""
        # The callback must be a generator, although this one performs no I/O.
        yield from ()
        if source_index is None:
            raise WaitTimeout(
                f"timed out waiting for signal {self.signal_name!r}. A later signal stays in the mailbox."
            )
        return self.reserve_peeked() is not None

    def _fetch(self, after: int, wait_ms: int) -> Effects[UnreadSignal | None]:
        """Return the first unread signal numbered above ``after``, or None if none arrives within ``wait_ms``."""
        # The request identifies the running attempt by its task ID and fencing token.
        id, fence = self._context.id_bytes, self._context.fence
        try:
            unread = yield from client_call(
                self.app, Client.peek_signal, id, fence, self.signal_name, after, wait_ms, self._deadline_ms
            )
        except Unsupported as error:
            raise cluster_too_old() from error
        return None if unread is None else with_default_value(unread)

    def _decode(self, unread: UnreadSignal) -> Any:
        return decode_signal(self._signal, unread)

    def _discard(self, key: bytes, unread: UnreadSignal, error: Exception) -> None:
        """Remove the reserved signal from the mailbox, keep its value in the step history, and log a warning."""
        self._step_log.append(_encode_receipt(key, f"discard {self.signal_name}", self._signal, unread))
        self._reserved_number = None  # The signal must stay hidden, because its record may not be stored yet.
        warn_invalid_signal(self._context, self.signal_name, str(error))


# ---- Sending -----------------------------------------------------------------------------------------
# Sends a signal. In a task, this is recorded like a submission (``submits.py``), so a replay does not repeat it.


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

    check_forgotten()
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
    if not isinstance(to, TaskNode | Unique):
        operation.receiver = to_bytes("to", to)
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
    if operation.is_passed_over:
        return bytes(limits.ID_BYTES)
    if operation.has_outcome:  # An earlier run recorded an error, for example because the receiver had finished.
        operation.replay()  # This raises the error.
    return operation.ids[0] if is_recorded else (yield from operation.perform(send_and_record()))
