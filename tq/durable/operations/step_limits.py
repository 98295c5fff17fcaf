"""Acquires a step's named limits before each try, and settles them afterwards.

A step whose limits are closed is a durable wait, like a sleep. If the task is suspended, the broker assigns it again
only together with a *prepaid* charge for the step's limits, which the replayed step then takes.

Nothing here writes a step record, so a deploy can add or remove limits without pausing any task.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import attrs

from tq.attempt.charges import STEP_CHARGE, Charge, charges_of, describe_snooze_cause
from tq.attempt.handoff import Handoff
from tq.attempt.outcomes import cluster_too_old
from tq.attempt.requests import Acquired, LimitResponse, Settled
from tq.calls.call_limits import check_with_held, to_uses
from tq.calls.effects import Effect, Effects
from tq.calls.limit import Limit, to_declarations
from tq.durable.context import DurableContext
from tq.durable.operations.continuation import check_wait
from tq.durable.operations.effects import pause
from tq.durable.operations.step_call import StepCall
from tq.durable.operations.wrong_calls import check_not_dropped
from tq.durable.replay.cancellations import has_scope_deadline
from tq.durable.replay.step_log import StepLog
from tq.durable.replay.suspension import ActiveWait, Place
from tq.errors import StaleFence, TqError, Unsupported
from tq.serialization.custom_codecs import is_default
from tq.verdicts import Stopped

REQUEST_MS_MAX: Final = 1_000  # How long the broker may hold one request.
RETRY_MS: Final = 50  # The pause after a request that the broker did not hold.


@attrs.frozen
class Paused:
    """The end of a try that paused a limit. The step may try again at the log time ``wake_ms``."""

    wake_ms: int


class StepLimits:
    """The limits of one call of a step."""

    def __init__(self, context: DurableContext, name: str, limits: tuple[Limit, ...]) -> None:
        """Raise ``InvalidRequest`` if the limits conflict with those of the task or of an enclosing step."""
        self._context = context
        self._name = name
        self._uses = to_uses(limits)
        self._declared = to_declarations(limits)
        self._charges = charges_of(context)
        self._step_log = context.ensure_step_log()
        self._charge: Charge | None = None  # The charge for the next try, from its grant until the try starts.
        self._request: Handoff[LimitResponse] | None = None  # The latest request for that charge.
        held_uses = [use for charge in self._charges.in_scope() for use in charge.uses]
        declared = self._charges.declared
        task_uses = tuple([declared[use.name] for use in self._charges.task_charge.uses if use.name in declared])
        check_with_held(name, limits, task_uses, held_uses)

    def acquire(self, call: StepCall) -> Effects[None]:
        """Wait until the broker has charged the limits for one try. The task may be suspended meanwhile."""
        self._charge = self._charges.take_prepaid(self._uses)
        if self._charge is not None:
            return
        step_log, waits = self._step_log, self._step_log.waits
        turn = Handoff[None]()
        with (
            waits.limit_lines.join(self._uses, turn) as place,
            waits.awaiting(ActiveWait({}, None, has_scope_deadline())),
        ):
            yield self._wait_for(turn)
            with self._requesting() as charge:
                with waits.working():
                    until_ms = step_log.now_ms + waits.limit_patience_ms()
                    yield from self._request_limits(charge, place, until_ms, is_idle=step_log.is_idle())
                while self._charge is None:
                    yield from call.until_blocked()
                    # If the event loop has other waits, their watcher suspends the task after it has checked them.
                    if threading.get_ident() not in waits.watchers:
                        waits.suspend_if_idle()
                    yield from self._request_limits(
                        charge, place, step_log.now_ms + waits.next_check_ms(REQUEST_MS_MAX)
                    )

    def run_nested(self, function: Callable[[], Any]) -> Effects[Any]:
        """Call the function of a step that runs inside another step, and so can only wait in the worker."""
        step_log, place = self._step_log, Place(Handoff[None]())
        while True:
            with self._requesting() as charge:
                while self._charge is None:
                    yield from self._request_limits(charge, place, step_log.now_ms + REQUEST_MS_MAX)
            value = yield from self.run_try(Effect(function, function))
            if not isinstance(value, Paused):
                return value
            yield from Resumption(step_log).wait_in_worker(value.wake_ms)

    def run_try(self, one_try: Effect[Any]) -> Effects[Any]:
        """Run one try and settle its charge. Return the function's value, or ``Paused`` if it has paused a limit."""
        charge, self._charge = self._charge, None
        assert charge is not None
        token, requested_pause, cause = STEP_CHARGE.set(charge), None, ""
        try:
            return (yield one_try)
        except Exception as error:
            if (requested_pause := self._charges.find_pause(error)) is None:
                raise
            codec = self._context.codec
            cause = describe_snooze_cause(error, has_custom_codec=codec is not None and not is_default(codec))
        finally:
            STEP_CHARGE.reset(token)
            settlement = self._charges.settle(charge, requested_pause, cause)
        response = yield self._wait_for(settlement)
        if isinstance(response, TqError):
            raise _translate_rejection(response)
        assert isinstance(response, Settled)
        self._step_log.sync_clock(response.time_ms)
        return Paused(response.time_ms + max(requested_pause.for_ms, response.delay_ms))

    @contextmanager
    def refunding_if_unused(self) -> Iterator[None]:
        """Refund the acquired charge if the block ends before its try has started, because the run is stopping."""
        try:
            yield
        finally:
            if self._charge is not None:
                self._charges.refund(self._charge)

    @contextmanager
    def _requesting(self) -> Iterator[Charge]:
        """Provide the charge to ask for, and withdraw the request if the block is interrupted.

        A suspended task leaves its requests open, because the broker takes the limits to wait for from them.
        """
        charge, earlier_request = self._charges.create_charge(self._uses), self._request

        def withdraw(response: LimitResponse) -> None:
            if isinstance(response, Acquired) and (response.is_granted or not self._step_log.waits.is_limited):
                self._charges.refund(charge)

        try:
            yield charge
        except BaseException:
            # Wait for the response, or a retransmission of the request could undo the withdrawal.
            if self._request is not None and self._request is not earlier_request:
                self._request.when_set(withdraw)
            raise

    def _request_limits(self, charge: Charge, place: Place, until_ms: int, *, is_idle: bool = False) -> Effects[None]:
        """Ask the broker for a charge, and set ``_charge`` if it is granted by the monotonic time ``until_ms``.

        ``is_idle`` means that no other step is running. The broker then responds early if a grant is unlikely, so that
        the task can free its slot.
        """
        self._check_open()
        wait_ms = max(0, until_ms - self._step_log.now_ms)
        self._request = self._charges.acquire(charge, self._name, wait_ms, is_idle=is_idle, declared=self._declared)
        response = yield self._wait_for(self._request)
        if isinstance(response, TqError):
            raise _translate_rejection(response)
        assert isinstance(response, Acquired)
        if response.is_granted:
            self._charge = charge
            return
        place.opens_ms = self._step_log.now_ms + (response.retry_ms or 0)
        if not is_idle:
            # The broker can respond early, for example during a leader change.
            yield from self._sleep_until(
                max(self._step_log.now_ms + 1, min(until_ms, self._step_log.now_ms + RETRY_MS))
            )

    def _sleep_until(self, until_ms: int) -> Effects[None]:
        yield pause(self._step_log, max(0, until_ms - self._step_log.now_ms) / 1000)

    def _wait_for[T](self, handoff: Handoff[T]) -> Effect[Any]:
        return Effect(partial(handoff.wait, self._context), handoff.await_value)

    def _check_open(self) -> None:
        check_wait(self._context, awaits_signal=False)
        check_not_dropped(self._context, self._name)
        self._step_log.check_open()


def _translate_rejection(error: TqError) -> BaseException:
    """Return the exception to raise in the task function after the broker has rejected a request about limits."""
    if isinstance(error, StaleFence):
        return Stopped()
    return cluster_too_old() if isinstance(error, Unsupported) else error


# ---- Resuming a paused limit -------------------------------------------------------------------------
# Ends the delay of a step that has paused a limit when an operator resumes that limit.
#
# The broker wakes a suspended task itself. A running task has to ask.


POLL_MS: Final = 1_000


class Resumption:
    """A ``Source`` that is ready once the limit that the task paused last has been resumed."""

    app = None
    signal_name = None

    def __init__(self, step_log: StepLog) -> None:
        self._step_log = step_log
        self._next_poll_ms: int | None = step_log.now_ms + POLL_MS

    def peek(self, wait_s: float) -> Effects[int | None]:
        step_log, charges = self._step_log, charges_of(self._step_log.context)
        if wait_s:
            yield pause(step_log, wait_s)
        if self._next_poll_ms is None or step_log.now_ms < self._next_poll_ms:
            return None
        request = charges.acquire(charges.create_charge(()), "", 0, is_idle=False)
        response = yield Effect(partial(request.wait, step_log.context), request.await_value)
        if not isinstance(response, Acquired):  # The cluster's log format is too old, or the attempt is ending.
            self._next_poll_ms = None
            return None
        self._next_poll_ms = step_log.now_ms + POLL_MS
        return step_log.log_ms if response.is_granted else None

    def wait_in_worker(self, wake_ms: int) -> Effects[None]:
        """Wait for the resumption or the log time ``wake_ms``, without letting the task be suspended."""
        while (remaining_ms := wake_ms - self._step_log.log_ms) > 0 and not self._step_log.context.cancelled:
            if (yield from self.peek(min(remaining_ms, POLL_MS) / 1000)) is not None:
                return
