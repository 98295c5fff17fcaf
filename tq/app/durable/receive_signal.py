"""Receives a signal in a durable task.

Receiving has two phases, so that a call that is cancelled never takes a signal with it:

1. The call waits until the mailbox has a signal, and *claims* it, which hides it from the run's other branches. The end
   of this wait is delivered in order like any other outcome. A cancellation until then only gives up the claim.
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
    """Return the value that this call received in an earlier run, or else wait for the next signal."""
    context = context_for_wait("receive a signal")
    if context is None:
        raise NotInHandler(f"cannot receive signal {signal.name!r} outside a running task, because it has no mailbox.")
    timeout_ms = None if timeout is None else max(0, to_timeout_ms(timeout) or 0)
    source = SignalSource(signal, context)
    operation = DurableOperation(context, source.name, source.key, signal.hint)
    is_recorded = yield from operation.begin()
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
    """Return the object through which ``first`` waits for a signal. The signal is consumed only if it wins."""
    source = SignalSource(signal, context)
    return Contender(source.key, source, partial(receive, signal, None))


def _wait(
    operation: DurableOperation, source: SignalSource, timeout_ms: int | None, *, is_recorded: bool
) -> Effects[_Arrival]:
    """Wait for the next signal and reserve it for this call. Raises ``WaitTimeout``.

    The start of the wait is recorded unless an earlier run did that, so that the timeout survives replays. If the
    earlier run's wait had already ended, the signal is still in the mailbox and no deadline applies.
    """
    step_log = operation.step_log
    if is_recorded:
        deadline_ms = None if operation.has_ended else operation.ends_ms
    else:
        with step_log.waits.working():
            operation.append(step_record.encode_tasks(operation.key, operation.name, [], timeout_ms, is_open=True))
            yield flush_step_log(step_log)
        deadline_ms = None if timeout_ms is None else step_log.stored_ms + timeout_ms
    arrival = yield from source.wait_and_claim(operation, deadline_ms)
    step_log.list_end(operation.key)
    return arrival


def _encode_receipt(key: bytes, name: str, signal: Signal[Any], unread: UnreadSignal) -> bytes:
    """Encode the step record that holds a signal's value. Storing it removes the signal from the mailbox."""
    return signal_record.encode(key, name, 0, unread.content_type, unread.data, signal.name, unread.number)


class SignalSource:
    """The signals with one name, as a ``Source`` of one wait."""

    def __init__(self, signal: Signal[Any], context: Context) -> None:
        self.app = signal.app
        self.signal_name = signal.name
        self.name = f"receive {signal.name}"
        self.key = digest(b"signal\0", signal.name.encode())
        self._signal = signal
        self._context = context
        self._step_log = context.ensure_step_log()
        self._deadline_ms: int | None = None
        self._found: _Arrival | None = None
        self._claimed: int | None = None

    def peek(self, wait_s: float) -> Effects[int | None]:
        """Return the log time of the oldest signal that no branch has reserved, or None if none arrives in time.

        The signal stays in the mailbox, and is kept in ``_found`` with its decoded value. Signals that cannot be
        decoded are discarded on the way.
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
                self._found = _Arrival(unread, value)
                return unread.time_ms
        return None

    def wait_and_claim(self, operation: DurableOperation, deadline_ms: int | None) -> Effects[_Arrival]:
        """Claim the next signal that arrives by the log time ``deadline_ms``. Raises ``WaitTimeout``."""
        self._deadline_ms = deadline_ms
        arrival = None
        while arrival is None:  # A branch in another thread can claim the signal first.
            arrival = yield from watch(operation, [self], deadline_ms, self._finish)
        return arrival

    def release(self) -> None:
        """Give up the claim of a call that will not return its signal."""
        if self._claimed is not None:
            self._step_log.waits.claimed_signals.discard(self._claimed)

    def _finish(self, winner: int | None) -> Effects[_Arrival | None]:
        """Reserve and return the signal that ended the wait, or return None if another branch reserved it first.

        ``winner`` is None if the deadline came first, which raises ``WaitTimeout``.
        """
        yield from ()
        if winner is None:
            raise WaitTimeout(
                f"timed out waiting for signal {self.signal_name!r}. A later signal stays in the mailbox."
            )
        assert self._found is not None
        if not self._claim(self._found.unread.number):
            return None
        self._claimed = self._found.unread.number
        return self._found

    def _claim(self, number: int) -> bool:
        """Hide a signal from the other branches. Return False if one of them has already claimed it."""
        claimed = self._step_log.waits.claimed_signals
        with self._step_log.writer.lock:
            is_free = number not in claimed
            claimed.add(number)
        return is_free

    def _fetch(self, after: int, wait_ms: int) -> Effects[UnreadSignal | None]:
        """Return the first unread signal numbered above ``after``, or None if none arrives within ``wait_ms``."""
        id, fence = self._context.id_bytes, self._context.fence
        try:
            unread: UnreadSignal | None = yield client_call(
                self.app, "_peek_signal", id, fence, self.signal_name, after, wait_ms, self._deadline_ms
            )
        except Unsupported as error:
            raise cluster_too_old() from error
        if unread is not None and not unread.data and not unread.content_type:  # An HTTP request without a body.
            return unread._replace(content_type=JSON, data=b"null")
        return unread

    def _decode(self, unread: UnreadSignal) -> Any:
        value = self.app.codec.decode(unread.data, unread.content_type, self._signal.hint)
        self._signal.check_raw(value)
        return value

    def _discard(self, unread: UnreadSignal, error: Exception) -> None:
        """Remove a signal of the wrong type from the mailbox, keep its value in the step history, and log a warning."""
        from tq.worker.log import warn_invalid_signal  # Submit-only installations lack structlog.

        if self._claim(unread.number):
            key = digest(b"discard\0", unread.number.to_bytes(8))
            self._step_log.append(_encode_receipt(key, f"discard {self.signal_name}", self._signal, unread))
            warn_invalid_signal(self._context, self.signal_name, str(error))
