"""The named limits that an attempt and its steps have been charged for.

A *charge* is one payment for a set of limits. The broker charges an estimate when it assigns the task or lets a step
start. *Settling* a charge corrects that estimate, and frees a step's concurrency slots. The broker accepts a settlement
only while the attempt holds its lease, so the attempt waits for its settlements before it reports its outcome.
"""

from collections.abc import Collection, Iterator
from contextvars import ContextVar
from itertools import count
from typing import Any, Final

import attrs

from tq import limits
from tq.attempt.handoff import Handoff
from tq.attempt.logger import warn
from tq.attempt.outcomes import ITEMIZED, delay_ms_of, error_message, error_type_name
from tq.attempt.requests import Acquire, LimitRequest, LimitResponse, Pause, Settle, Settled, Uses, limit_set
from tq.attempt.state import LAZY_INIT_LOCK, AttemptState
from tq.errors import StaleFence, TqError
from tq.model.enums import SNOOZE
from tq.model.manifest import LimitDeclaration
from tq.model.named_limits import FIRST_REQUEST, PREPAID_CHARGE, TASK_CHARGE, GrantedLimits, LimitUse
from tq.protocol.outcomes import AttemptOutcome, replace_surrogates
from tq.util.interrupt_safe import new_lock
from tq.util.redact import mask_secrets, mask_urls
from tq.verdicts import Snooze, deciding


@attrs.define(eq=False)
class Charge:
    """One payment for a set of limits.

    Attributes:
        number: Identifies the charge within its attempt.
        uses: The limits, with the estimated costs.
        paid: The same limits with the costs that the broker has charged, which can be those of another step.
        enclosing: The charge of the step inside which this step runs, if that has one.
        used: The units that ``Limit.used`` has reported, by limit name.
    """

    number: int
    uses: Uses
    paid: Uses
    enclosing: Charge | None = None
    used: dict[str, int] = attrs.field(factory=dict)

    @property
    def corrections(self) -> dict[str, int]:
        """The units to charge instead of the paid ones, by limit name."""
        units = {use.name: self.used.get(use.name, use.cost) for use in self.uses}
        return {use.name: units[use.name] for use in self.paid if units[use.name] != use.cost}


STEP_CHARGE: Final[ContextVar[Charge | None]] = ContextVar("tq_step_charge", default=None)
"""The charge of the innermost running step that has limits."""
_USED_LOCK: Final = new_lock()
PAUSE_MS_MIN: Final = 100
"""The shortest pause. A rejected call is refunded, so only a delay that can double stops it from looping."""


class AttemptCharges:
    """The charges of one attempt. The methods may be called from any thread.

    Args:
        task_uses: The task's own limits.
        prepaid: The limits that the broker charged in advance, for the step for which the task was suspended.
    """

    def __init__(self, context: AttemptState, task_uses: Uses = (), prepaid: Uses = ()) -> None:
        self.task_charge = Charge(TASK_CHARGE, task_uses, task_uses)
        self.grant_field: list[Any] | None = None  # Kept for passing it on to a child process.
        self.declared: dict[str, LimitUse] = {}  # The task's limits by name, as this version of its code lists them.
        self.missing_keys: Collection[str] = ()  # The key options that the worker must compute before the task starts.
        self.holds_slot = False  # Whether the tasks that this one awaits may need one of its concurrency slots.
        self._prepaid = prepaid
        self._pause: Pause | None = None
        self._snooze_error = ""
        self._task_settlement: Handoff[LimitResponse] | None = None
        self._context = context
        self._unused_prepaid = {limit_set(prepaid): prepaid} if prepaid else {}  # Removal from a dict needs no lock.
        self._step_uses: dict[int, Uses] = {}  # The limits of the steps' unsettled charges, by charge number.
        self._numbers = count(FIRST_REQUEST)
        self._settlements: set[Handoff[LimitResponse]] = set()  # Those that the broker has not responded to.

    @classmethod
    def from_grant(cls, context: AttemptState, field: list[Any]) -> AttemptCharges:
        """Create the charges of an attempt from the ``limits`` field of its grant, followed by its missing keys."""
        own, prepaid, *missing_keys = field
        charges = cls(context, *GrantedLimits.from_wire((own, prepaid)))
        charges.grant_field, charges.missing_keys = field, missing_keys
        return charges

    def in_scope(self) -> Iterator[Charge]:
        """Yield the charges that cover the calling code, from the innermost step to the task."""
        charge = STEP_CHARGE.get()
        while charge is not None:
            yield charge
            charge = charge.enclosing
        yield self.task_charge

    def record_use(self, name: str, units: int) -> bool:
        """Add to the actual cost of the innermost charge for this limit. Return False if there is no such charge."""
        for charge in self.in_scope():
            if any(use.name == name for use in charge.uses):
                with _USED_LOCK:
                    charge.used[name] = min(charge.used.get(name, 0) + units, limits.LIMIT_UNITS_MAX)
                return True
        return False

    def find_pause(self, error: BaseException) -> Pause | None:
        """Return the pause that an exception asks for, if any. Its key defaults to that of the caller's charge."""
        snooze = deciding(error)
        if not isinstance(snooze, Snooze) or snooze.pause is None or (for_ms := delay_ms_of(snooze)) is None:
            return None
        name, key = snooze.pause.name, snooze.pause.fixed_key
        if key is None:
            key = next((use.key for charge in self.in_scope() for use in charge.uses if use.name == name), None)
        return Pause(name, key, max(for_ms, PAUSE_MS_MIN))

    def note_pause(self, error: BaseException, *, has_custom_codec: bool) -> None:
        """Remember the pause and the cause of the task's own ``Snooze``, which ``finish`` sends to the broker.

        If several items of a batch ask for one, the longest applies.
        """
        self._snooze_error = describe_snooze_cause(error, has_custom_codec=has_custom_codec) or self._snooze_error
        pause = self.find_pause(error)
        if pause is not None and (self._pause is None or pause.for_ms > self._pause.for_ms):
            self._pause = pause

    def keep_estimates_if_paused(self) -> None:
        """Prevent the noted pause from refunding the task's charge."""
        if self._pause is not None:
            charge = self.task_charge
            charge.used = {use.name: use.cost for use in charge.uses} | charge.used

    def take_prepaid(self, uses: Uses) -> Charge | None:
        """Return the charge that was made in advance, if it is for these limits and no other step has taken it."""
        paid = self._unused_prepaid.pop(limit_set(uses), None)
        return None if paid is None else self._open_step_charge(PREPAID_CHARGE, uses, paid)

    def create_charge(self, uses: Uses) -> Charge:
        """Return a charge for a step. It takes effect when the broker grants ``acquire``."""
        return self._open_step_charge(next(self._numbers), uses, uses)

    def _open_step_charge(self, number: int, uses: Uses, paid: Uses) -> Charge:
        self._step_uses[number] = uses
        return Charge(number, uses, paid, STEP_CHARGE.get())

    def limit_names(self) -> set[str]:
        """Return the limits of the task and of its unfinished steps."""
        return {use.name for uses in (self.task_charge.uses, *self._step_uses.values()) for use in uses}

    def acquire(
        self, charge: Charge, step: str, wait_ms: int, *, is_idle: bool, declared: tuple[LimitDeclaration, ...] = ()
    ) -> Handoff[LimitResponse]:
        shown_step = replace_surrogates(step[: limits.NAME_CHARS_MAX])
        return self._send(Acquire(charge.number, charge.uses, wait_ms, is_idle, shown_step, declared))

    def refund(self, charge: Charge) -> None:
        """End a charge whose step never started, or withdraw the request for it."""
        self._send_settlement(Settle(charge.number, {}, is_unused=True, pause=None))

    def refund_task(self) -> None:
        """Refund the task's own charge, because its function was not called."""
        if self.task_charge.uses:
            self.refund(self.task_charge)

    def settle(self, charge: Charge, pause: Pause | None, error: str = "") -> Handoff[LimitResponse]:
        """End a charge whose step or task has run, without waiting for the broker.

        A pause refunds the estimates, but not the units that ``Limit.used`` has reported for earlier calls.
        """
        used = charge.corrections if pause is None else dict(charge.used)
        return self._send_settlement(Settle(charge.number, used, is_unused=False, pause=pause, error=error))

    def _send_settlement(self, request: Settle) -> Handoff[LimitResponse]:
        self._step_uses.pop(request.charge_number, None)
        settlement = self._send(request)
        self._settlements.add(settlement)
        settlement.when_set(lambda response: self._on_settled(settlement, response))
        return settlement

    def _on_settled(self, settlement: Handoff[LimitResponse], response: LimitResponse) -> None:
        self._settlements.discard(settlement)
        if isinstance(response, TqError) and not isinstance(response, StaleFence):
            warn(self._context, "could not correct or pause a limit", error=response.message)

    def _send(self, request: LimitRequest) -> Handoff[LimitResponse]:
        context, response = self._context, Handoff[LimitResponse]()
        assert context.channel is not None, "only the attempts of a worker have charges"
        context.channel.send(context, request, response.set)
        return response

    # ---- the end of the attempt -----------------------------------------------------------------------

    def finish(self, outcome: AttemptOutcome) -> AttemptOutcome:
        """Settle the remaining charges, block until the broker has stored them, and return the outcome to report."""
        for settlement in self.settle_remaining():
            settlement.wait(self._context)
        if self._task_settlement is None:
            return outcome
        return self._with_own_delay(outcome, self._task_settlement.wait(self._context))

    async def afinish(self, outcome: AttemptOutcome) -> AttemptOutcome:
        """Do what ``finish`` does, without blocking the event loop."""
        for settlement in self.settle_remaining():
            await settlement.await_value()
        if self._task_settlement is None:
            return outcome
        return self._with_own_delay(outcome, await self._task_settlement.await_value())

    def _with_own_delay(self, outcome: AttemptOutcome, response: LimitResponse) -> AttemptOutcome:
        """Lengthen the snoozes that paused a limit to the delay that the broker has chosen.

        The broker counts pauses only for a batch's first item. If the other items came back earlier, they would pause
        the limit again as soon as it opens.
        """
        if outcome.kind == ITEMIZED:
            items = [list(self._with_own_delay(AttemptOutcome(*item), response)) for item in outcome.body]
            return AttemptOutcome(ITEMIZED, items)
        if self._pause is None or outcome.kind != SNOOZE or not isinstance(response, Settled):
            return outcome
        has_paused = max(outcome.body, PAUSE_MS_MIN) == self._pause.for_ms
        return AttemptOutcome(SNOOZE, max(outcome.body, response.delay_ms)) if has_paused else outcome

    def settle_remaining(self) -> list[Handoff[LimitResponse]]:
        """Refund an unused prepaid charge and settle the task's own. Return the settlements that are in progress."""
        if (unused := self.take_prepaid(self._prepaid)) is not None:
            self.refund(unused)
        if self._pause is not None or self.task_charge.corrections or self._snooze_error:
            self._task_settlement = self.settle(self.task_charge, self._pause, self._snooze_error)
        return list(self._settlements)


def describe_snooze_cause(error: BaseException, *, has_custom_codec: bool) -> str:
    """Return the exception that a traceback would show as the cause of a ``Snooze``, or an empty string."""
    snooze = deciding(error)
    cause = snooze.__cause__ if snooze.__suppress_context__ else snooze.__context__
    if cause is None:
        return ""
    return format_snooze_cause(error_type_name(type(cause)), error_message(cause), has_custom_codec=has_custom_codec)


def format_snooze_cause(type_: str, message: str, *, has_custom_codec: bool) -> str:
    """Return the text with which the broker explains a snooze.

    The broker stores this text unencrypted. Any custom codec may encrypt, so its tasks report only the type.
    """
    detail = "" if has_custom_codec else f": {message[: limits.ERROR_TEXT_BYTES_MAX]}"
    text = mask_secrets(type_ + mask_urls(detail))
    return replace_surrogates(" ".join(text.split()))[: limits.SNOOZE_ERROR_CHARS_MAX]


def charges_of(context: AttemptState) -> AttemptCharges:
    """Return an attempt's charges, creating them on first use."""
    with LAZY_INIT_LOCK:
        if not isinstance(context.charges, AttemptCharges):
            context.charges = AttemptCharges(context)
        return context.charges
