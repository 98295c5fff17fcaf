"""Receives a signal in a durable task.

Receiving has two phases, so that a call that is cancelled never takes a signal with it:

1. The call waits until the mailbox has a signal, and reserves it, which hides it from the task's other coroutines and
   threads. The end of this wait is delivered in order like any other outcome. A cancellation until then only gives up
   the reservation.
2. Without yielding to the event loop again, the call records the signal and returns its value. Storing that record
   removes the signal from the mailbox (``tq/model/signal_record.py``).

A history can end between the phases. The signal is then still in the mailbox, and a replay repeats both phases.

A signal of the wrong type is discarded, because anyone who may send could otherwise fail the task or block its mailbox.
It gets a record of its own, so that its value is not lost.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from tq.app.durable.context import context_for_wait, to_timeout_ms
from tq.app.durable.effects import flush_step_log
from tq.app.durable.first import Contender
from tq.app.durable.step_call import DurableOperation
from tq.app.durable.step_keys import digest
from tq.app.durable.watcher import watch
from tq.app.effects import Effects, client_call
from tq.client.operations.signals import UnreadSignal
from tq.errors import NotInHandler, Unsupported, WaitTimeout
from tq.model import signal_record, step_record
from tq.model.task_spec import JSON
from tq.worker.context import Context
from tq.worker.durable.writer import cluster_too_old

if TYPE_CHECKING:
    from tq.app.signal import Signal


class _Arrival(NamedTuple):
    """An unread signal with its decoded value."""

    unread: UnreadSignal
    value: Any


def receive(signal: Signal[Any], timeout: float | None) -> Effects[Any]:
    """Return the value that this call received in an earlier run, or else wait for the next signal.

    A signal waits in the task's mailbox on the broker. The wait only reserves the signal, which hides it from the
    task's other ``receive`` calls, so it stays in the mailbox if this call is cancelled. The broker removes the signal
    when its value is recorded in the step history.
    """
    context = context_for_wait("receive a signal")
    if context is None:
        raise NotInHandler(f"cannot receive signal {signal.name!r} outside a running task, because it has no mailbox.")
    timeout_ms = None if timeout is None else max(0, to_timeout_ms(timeout) or 0)
    source = SignalSource(signal, context)
    operation = DurableOperation(context, source.name, source.key, signal.hint)
    # `is_recorded` is true if an earlier run recorded this call, even if it recorded only the start of the wait.
    is_recorded = yield from operation.begin()
    # An earlier run recorded the value or an error.
    if operation.has_outcome:
        return operation.replay()
    try:
        arrival = yield from operation.perform(_wait(operation, source, timeout_ms, is_recorded=is_recorded))
    except BaseException:
        source.release()
        raise
    operation.append(_encode_receipt(operation.key, operation.name, signal, arrival.unread))
    return arrival.value


def contend(signal: Signal[Any], context: Context) -> Contender:
    """Prepare a signal for ``first()``, which waits for whichever of several tasks and signals is ready first.

    The returned candidate watches the mailbox without consuming anything. Only if the signal wins does ``first()`` call
    ``receive``, which consumes it.
    """
    source = SignalSource(signal, context)
    return Contender(source.key, source, partial(receive, signal, None))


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
    if is_recorded:
        deadline_ms = None if operation.has_ended else operation.ends_ms
    else:
        # The task must not be suspended before the record is stored.
        with step_log.waits.working():
            operation.append(step_record.encode_tasks(operation.key, operation.name, [], timeout_ms, is_open=True))
            yield flush_step_log(step_log)
        deadline_ms = None if timeout_ms is None else step_log.stored_ms + timeout_ms
    arrival = yield from source.wait_and_reserve(operation, deadline_ms)
    # The end of the wait has no record of its own. The task's next record mentions it, so that a replay ends the task's
    # concurrent operations in the same order.
    step_log.note_end_in_next_record(operation.key)
    return arrival


def _encode_receipt(key: bytes, name: str, signal: Signal[Any], unread: UnreadSignal) -> bytes:
    """Encode the step record that holds a signal's value. Storing it removes the signal from the mailbox.

    ``key`` identifies the call in the step history, and ``name`` is the step's displayed name. The 0 is the step's
    duration in milliseconds.
    """
    return signal_record.encode(key, name, 0, unread.content_type, unread.data, signal.name, unread.number)


class SignalSource:
    """Looks in the running task's mailbox for signals with one name, on behalf of one ``receive()`` or ``first()``."""

    def __init__(self, signal: Signal[Any], context: Context) -> None:
        self.app = signal.app
        self.signal_name = signal.name
        self.name = f"receive {signal.name}"  # The name and key of the call's step record.
        self.key = digest(b"signal\0", signal.name.encode())
        self._signal = signal
        self._context = context
        self._step_log = context.ensure_step_log()
        # When the current wait times out, on the cluster's clock. None means no limit.
        self._deadline_ms: int | None = None
        self._peeked: _Arrival | None = None  # The signal that `peek` found last.
        self._reserved_number: int | None = None  # The mailbox number of the signal that this call has reserved.

    def peek(self, wait_s: float) -> Effects[int | None]:
        """Find the oldest available signal without consuming it, and return the cluster time at which it was stored.

        Returns None if no signal arrives within ``wait_s`` seconds. Signals that the task's concurrent calls have
        reserved are skipped, and signals that cannot be decoded are discarded. The signal that is found stays in the
        mailbox, and is kept in ``_peeked`` with its decoded value.
        """
        after = 0
        while (unread := (yield from self._fetch(after, round(wait_s * 1000)))) is not None:
            after = unread.number
            if unread.number in self._step_log.waits.claimed_signals:
                continue
            try:
                value = self._decode(unread)
            except OSError:  # The codec may depend on a service, such as a key store, so a retry may help.
                raise
            except Exception as error:  # noqa: BLE001 - a custom codec can raise anything
                self._discard(unread, error)
            else:
                self._peeked = _Arrival(unread, value)
                return unread.time_ms
        return None

    def wait_and_reserve(self, operation: DurableOperation, deadline_ms: int | None) -> Effects[_Arrival]:
        """Wait for the next signal, reserve it for this call and return it.

        Raises ``WaitTimeout`` if none arrives by the log time ``deadline_ms``.
        """
        self._deadline_ms = deadline_ms
        arrival = None
        while arrival is None:  # Another thread can reserve the signal first.
            arrival = yield from watch(operation, [self], deadline_ms, self._finish)
        return arrival

    def release(self) -> None:
        """Make the reserved signal available to other calls again, because this call was cancelled or has failed."""
        if self._reserved_number is not None:
            self._step_log.waits.claimed_signals.discard(self._reserved_number)

    def _finish(self, source_index: int | None) -> Effects[_Arrival | None]:
        """Reserve and return the signal that ``peek`` found, or return None if a concurrent call reserved it first.

        Reserving a signal hides it from the task's other ``receive`` calls, so that only one of them gets it.

        This is the callback that runs when a wait for a signal ends. ``source_index`` is the position of the source
        that became ready, of which there is only this one. It is None if the deadline passed before a signal arrived,
        in which case ``WaitTimeout`` is raised.
        """
        # The callback must be a generator, although this one performs no I/O.
        yield from ()
        if source_index is None:
            raise WaitTimeout(
                f"timed out waiting for signal {self.signal_name!r}. A later signal stays in the mailbox."
            )
        assert self._peeked is not None
        if not self._reserve(self._peeked.unread.number):
            return None
        self._reserved_number = self._peeked.unread.number
        return self._peeked

    def _reserve(self, number: int) -> bool:
        """Reserve a signal, which hides it from the task's concurrent calls. Return False if it is already reserved."""
        claimed = self._step_log.waits.claimed_signals
        with self._step_log.writer.lock:
            is_free = number not in claimed
            claimed.add(number)
        return is_free

    def _fetch(self, after: int, wait_ms: int) -> Effects[UnreadSignal | None]:
        """Return the first unread signal numbered above ``after``, or None if none arrives within ``wait_ms``."""
        # The request identifies the running attempt by its task ID and fencing token.
        id, fence = self._context.id_bytes, self._context.fence
        try:
            unread: UnreadSignal | None = yield client_call(
                self.app, "_peek_signal", id, fence, self.signal_name, after, wait_ms, self._deadline_ms
            )
        except Unsupported as error:
            raise cluster_too_old() from error
        # The signal was sent by an HTTP request without a body. Treat its value as JSON null.
        if unread is not None and not unread.data and not unread.content_type:
            return unread._replace(content_type=JSON, data=b"null")
        return unread

    def _decode(self, unread: UnreadSignal) -> Any:
        """Deserialize a signal's value. Raises an exception if the value does not have the signal's declared type."""
        value = self.app.codec.decode(unread.data, unread.content_type, self._signal.hint)
        # The default codec does not check bytes and None against the declared type.
        self._signal.check_raw(value)
        return value

    def _discard(self, unread: UnreadSignal, error: Exception) -> None:
        """Remove a signal of the wrong type from the mailbox, keep its value in the step history, and log a warning.

        The signal is reserved first, so that only one of several concurrent calls discards it.
        """
        from tq.worker.log import warn_invalid_signal  # Submit-only installations lack structlog.

        if self._reserve(unread.number):
            key = digest(b"discard\0", unread.number.to_bytes(8))
            self._step_log.append(_encode_receipt(key, f"discard {self.signal_name}", self._signal, unread))
            warn_invalid_signal(self._context, self.signal_name, str(error))
