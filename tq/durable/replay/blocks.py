"""Keeps the ``finally`` and ``with`` blocks of a durable task open while the error that passes them may be retried.

A call that is made while an error is being handled is either a *cleanup call*, which must wait for the real end of its
block, or a reaction in ``except``, which starts at once and makes the error final. Python tells them apart without any
inspection, because ``except Exception`` does not catch ``Stopped``. tq therefore *rehearses* the function, which means
replaying it without starting or recording anything:

1. A *probe* raises ``Stopped`` in place of the error. The calls that follow are the cleanup calls. A cancellation needs
   no probe, because only cleanup runs for it. If the call in question has only the name of a cleanup call, a second
   probe raises a plain ``Exception``, to show whether the cleanup's arguments depend on the error.
2. If the call in question is among them, a *trial* raises the real error, and *passes over* the cleanup calls, which
   return None. If the function then fails in a way that is retried or pauses the task, the attempt ends with that
   failure. No cleanup has been recorded, so the next attempt continues inside the blocks.
3. Any other result makes the error final, and the function's next call runs the cleanup.

A *situation* that has ended in the third way is not rehearsed again in the same run. A loop that handles an error in
each iteration would otherwise take quadratic time.

Rejected alternatives: retrying each step in place, or postponing every call that is made during an error. Both charge
a declined card again before ``except Declined`` can react.
"""

import enum
import re
import threading
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextvars import ContextVar
from functools import cached_property
from types import TracebackType
from typing import Final, NamedTuple, Protocol

import attrs

from tq import limits
from tq.attempt.outcomes import error_message
from tq.durable.replay.branches import PREVIOUS_STEP_KEY, Branch, PendingError, is_cancellation
from tq.durable.replay.matching import Call
from tq.durable.replay.sequencer import PATIENCE_MS
from tq.durable.replay.step_errors import StepErrors, is_failure
from tq.model.step_record import READING_NAME
from tq.util.error_chain import find_cause_ids
from tq.util.event_loop import current_loop_task
from tq.verdicts import Stopped, parts_of

_CODE_ATTRIBUTES: Final = ("status", "status_code", "code", "errno")
_VARYING_TEXT: Final = re.compile(r"[\w-]*\d[\w-]*")  # Addresses, times and IDs differ between replays.
REHEARSALS_MAX: Final = 32  # In a row. Code that is not deterministic could ask for new ones forever.

_STRUCK: Final[ContextVar[tuple[Probe | None, object] | None]] = ContextVar("tq_struck", default=None)
"""The probe that has struck this branch, and the branch's task or thread. A pool's next job has another context."""


class Action(enum.Enum):
    """What to do with a call."""

    RUN = enum.auto()
    PASS_OVER = enum.auto()
    REHEARSE = enum.auto()  # In a rehearsal, this means that it has shown all that it can.


class Failure(NamedTuple):
    """An error, as all calls of the function identify it.

    Attributes:
        origin: The key of the operation that raised it. For any other error, its text and the key of the step before.
        kind: The name of that operation, if any, and the error's class.
    """

    origin: bytes | tuple[str, bytes]
    kind: tuple[str, str]


CANCELLATION: Final = Failure(b"", ("", "cancellation"))

type Situation = tuple[frozenset[tuple[str, ...]], str]
"""The kinds and codes of the failures that are being handled, and the name of the first call that is made meanwhile."""


class ProbeError(Exception):
    """Replaces an error in a second probe."""


@attrs.frozen
class Probe:
    """A rehearsal that raises ``Stopped`` in place of these failures or outcomes, in order to classify a call."""

    targets: frozenset[Failure]
    call_name: str = ""
    situation: Situation | None = None  # None if the task is unwinding (`unwinding.py`).
    is_second: bool = False
    may_miss: bool = False  # Whether one target may keep the function from reaching another, which then does not count.
    distant_call: tuple[bytes, bytes] | None = None  # The keys of a call far from the target, and of its predecessor.

    @property
    def has_raised_target(self) -> bool:
        """Whether a target is raised outside the operations, so that ``substitution.py`` must replace it."""
        return any(isinstance(target.origin, tuple) for target in self.targets)

    @cached_property
    def by_origin(self) -> dict[object, Failure]:
        return {target.origin: target for target in self.targets}


@attrs.define
class Findings:
    """What the calls of the function in one run have shown.

    Attributes:
        may_resume: Returns whether the task could be retried or paused if this error, or any error, left its function.
        rehearse_alongside: Rehearses without stopping the function, and returns whether a trial has ended in a failure.
        cleanup_names: The cleanup calls that each probe has found, by its targets.
        cleanup_keys: The keys of all those calls.
        cleanup_writes: The highest number of client writes that a first probe has omitted.
        varies: Whether the calls of a second probe have differed from those, by its targets.
        undecided: The situations that the next trial decides.
        final: The situations whose errors are final.
        interrupted: The keys of the calls that an unwinding has probed in vain, by their name and that of the step
            before them.
        swallowed: The targets of the probes after which the function has continued as if nothing had been raised.
        rehearsal_count: The number of rehearsals since the latest record.
        is_rehearsing: Whether ``rehearse_alongside`` is running.
        has_probed_branches: Whether an unwinding has made its one probe at many similar branches.
        originals: The exception that each failed step has really raised, and its traceback, by the step's key.
    """

    may_resume: Callable[[BaseException | None], bool]
    rehearse_alongside: Callable[[], Awaitable[bool]] | None = None
    probe: Probe | None = None
    cleanup_names: dict[Failure, Counter[str]] = attrs.Factory(dict)
    cleanup_keys: set[bytes] = attrs.Factory(set)
    cleanup_writes: int = 0
    varies: dict[Failure, bool] = attrs.Factory(dict)
    undecided: set[Situation] = attrs.Factory(set)
    final: set[Situation] = attrs.Factory(set)
    interrupted: dict[tuple[str, str], set[bytes]] = attrs.Factory(dict)
    originals: dict[bytes, tuple[BaseException, TracebackType | None]] = attrs.Factory(dict)
    swallowed: set[Failure] = attrs.Factory(set)
    rehearsal_count: int = 0
    is_rehearsing: bool = False
    has_probed_branches: bool = False

    @property
    def needs_rehearsal(self) -> bool:
        return self.probe is not None or bool(self.undecided)

    def make_final(self, *situations: Situation) -> None:
        self.final.update(situations)
        self.undecided.difference_update(situations)

    def give_up(self) -> None:
        """Make the errors of all undecided situations final."""
        self.probe = None
        self.make_final(*self.undecided)


class ReviewedRun(Protocol):
    """The members of ``StepLog`` that ``Blocks`` uses."""

    errors: StepErrors
    is_rehearsal: bool

    @property
    def now_ms(self) -> int: ...
    @property
    def is_async(self) -> bool: ...
    @property
    def is_unwinding(self) -> bool: ...
    def is_main_branch(self) -> bool: ...


class Blocks:
    """Classifies the calls that one call of a task function makes. The step log's lock must be held."""

    def __init__(self, step_log: ReviewedRun, findings: Findings, outer_error: BaseException | None) -> None:
        """``outer_error`` is the exception that the function's caller is handling, which the function sees too."""
        self.findings = findings
        self.probe = findings.probe if step_log.is_rehearsal else None
        self.has_struck = False  # Whether this probe has raised `Stopped`.
        self.has_passed_over = False
        self.omitted_writes = 0
        self._log = step_log
        # These are keyed by an exception's identity. Storing the exception too keeps its `id` from being reused.
        self._settled = {id(outer_error): outer_error}  # A call has started while they were being handled.
        self._identified: dict[int, tuple[BaseException, Failure]] = {}  # Those that no operation has stored.
        self._passed: defaultdict[Failure, Counter[str]] = defaultdict(Counter)  # The names of the calls.
        self._situations: dict[Failure, Situation] = {}  # Those in which a trial has begun to pass over calls.
        self._passed_keys: set[bytes] = set()
        self._genuine: dict[int, BaseException] = {}  # The errors that have preceded the first invented result.
        self._passed_count = 0
        self._first_pass_ms = 0
        self._has_invented_result = False  # Whether a call has returned None although it has another result.
        self._has_conclusion = False

    @property
    def has_invented(self) -> bool:
        """Whether the function has received an exception or a result that a real call would not."""
        return self.has_struck or self._has_invented_result

    # ---- Calls ----

    def review(self, call: Call, branch: Branch, handled: BaseException | None) -> Action:
        """Decide what to do with a call. ``handled`` is the exception that its caller is handling."""
        if self.probe is not None:
            return self._review_in_probe(call, branch, handled)
        failures = self.find_failures(call, branch, handled) if call.entry is None else {}
        if call.name == READING_NAME:  # A reading makes no error final (`now.py`).
            return Action.PASS_OVER if failures and self._log.is_rehearsal else Action.RUN
        had_invented_result = self._has_invented_result
        action = self._review_failures(call, failures) if failures else Action.RUN
        if handled is not None and not had_invented_result:
            self._genuine[id(handled)] = handled
        # A trial stops a new call, and `gather` can return that exception.
        self._has_invented_result |= action is Action.RUN and call.entry is None and self.has_passed_over
        if action is Action.REHEARSE:
            self._has_conclusion = True
        elif action is Action.RUN and handled is not None:
            self._settled[id(handled)] = handled
            self._identified.pop(id(handled), None)
        return action

    def _review_failures(self, call: Call, failures: dict[Failure, BaseException]) -> Action:
        findings = self.findings
        if CANCELLATION in failures and self.has_passed_over:
            return self._pass_over(call)
        known = [self._situations[failure] for failure in failures if failure in self._situations]
        kinds = frozenset((*failure.kind, *_list_codes(error)) for failure, error in failures.items())
        situation = known[0] if known else (kinds, call.name)
        if situation in findings.final or not (known or self._may_resume(failures)):
            return Action.RUN
        errors = [] if CANCELLATION in failures else list(failures)
        if unknown := [failure for failure in errors if failure not in findings.cleanup_names]:
            # Otherwise `except*` would run for another error of this kind, and would look like cleanup.
            candidates = [*unknown, *map(self._identify, self._log.errors.pending)]
            targets = frozenset(failure for failure in candidates if failure.kind == unknown[0].kind)
            findings.probe = Probe(targets, call.name, situation)
            findings.undecided.add(situation)
            return Action.REHEARSE
        is_cleanup = all(self._passed[each][call.name] < findings.cleanup_names[each][call.name] for each in errors)
        if is_cleanup and errors and call.key not in findings.cleanup_keys:
            if errors[0] not in findings.varies:
                findings.probe = Probe(frozenset(errors), call.name, situation, is_second=True)
                findings.undecided.add(situation)
                return Action.REHEARSE
            is_cleanup = findings.varies[errors[0]]
        if not is_cleanup:
            findings.make_final(situation, *known)
            return Action.REHEARSE if known else Action.RUN
        findings.undecided.add(situation)
        if not self._log.is_rehearsal:
            return Action.REHEARSE
        for failure in failures:
            self._situations.setdefault(failure, situation)
        return self._pass_over(call, errors)

    def _review_in_probe(self, call: Call, branch: Branch, handled: BaseException | None) -> Action:
        assert self.probe is not None
        failures = self.find_failures(call, branch, handled) if self.has_struck else {}
        struck = self.probe.targets.intersection(failures)
        if not struck and CANCELLATION not in failures:
            is_reached = self._log.is_async and self._log.is_main_branch() and self.has_struck
            if handled is None and (is_reached or _STRUCK.get() == (self.probe, branch.task or threading.get_ident())):
                self.findings.swallowed |= self.probe.targets
            return Action.RUN
        self._passed_keys.add(call.key)
        return self._pass_over(call, () if CANCELLATION in failures else struck)

    def _pass_over(self, call: Call, failures: Iterable[Failure] = ()) -> Action:
        """Count a call that returns None. The limits end a loop that waits for another result."""
        if not self.has_passed_over:
            self.has_passed_over, self._first_pass_ms = True, self._log.now_ms
        self._passed_count += 1
        if self._passed_count > limits.STEP_LOG_ROWS_MAX or self._log.now_ms - self._first_pass_ms > PATIENCE_MS:
            self.findings.give_up()
            return Action.REHEARSE
        for failure in failures:
            self._passed[failure][call.name] += 1
        self._has_invented_result |= not call.returns_none and call.name != READING_NAME
        return Action.PASS_OVER

    def _may_resume(self, failures: dict[Failure, BaseException]) -> bool:
        errors = [error for failure, error in failures.items() if failure is not CANCELLATION]
        if not errors:
            return self.findings.may_resume(None)
        return all(self.findings.may_resume(self._log.errors.original_of(error)) for error in errors)

    # ---- Failures ----

    def find_failures(self, call: Call, branch: Branch, handled: BaseException | None) -> dict[Failure, BaseException]:
        """Return the errors that this call would make final."""
        log = self._log
        pending = log.errors.pending
        if handled is None:
            # A coroutine or thread that a handler has started cannot see the handler's exception.
            is_new = log.is_async and bool(pending) and not branch.has_called_step and not log.is_main_branch()
            earlier = [each for each in pending.seen_by(branch) if each.sequence < branch.sequence] if is_new else []
            return {self._identify(each): each.error for each in earlier if not each.is_cancelled}
        # A generator's `close` and the callbacks of an `ExitStack` do not show the error that is passing them.
        seen = [each for each in (pending.seen_by(branch) if pending else ()) if each.is_replaceable]
        hidden = {self._identify(each): each.error for each in seen if not each.is_cancelled}
        if id(handled) in self._settled:
            return hidden
        if is_cancellation(handled):
            # Any unhandled error may have caused it. Without one, the cancellation of an unwinding task is tq's own.
            causes = {self._identify(each): each.error for each in pending if not each.is_cancelled}
            return causes | {CANCELLATION: handled} if causes or not log.is_unwinding else {}
        cause_ids = find_cause_ids(handled, includes_suppressed=True)
        failures = {
            self._identify(each): each.error
            for each in pending
            if id(each.error) in cause_ids and each.is_replaceable and not each.is_cancelled
        }
        for error, failure in map(self._identified.__getitem__, cause_ids & self._identified.keys()):
            failures[failure] = error
        if not failures and is_failure(handled) and log.errors.final_step_of(handled) is None:
            failure = Failure((_stable_text(handled), call.after), ("", type(handled).__qualname__))
            self._identified[id(handled)] = handled, failure
            failures[failure] = handled
        return failures | hidden

    def _identify(self, pending: PendingError) -> Failure:
        if id(pending.error) in self._identified:
            return self._identified[id(pending.error)][1]
        return Failure(pending.key, (pending.name, type(pending.error).__qualname__))

    # ---- Probes ----

    def find_substitute(self, key: bytes) -> BaseException | None:
        """Return the exception that replaces the outcome of the operation ``key`` in this probe, if any."""
        failure = None if self.probe is None else self.probe.by_origin.get(key)
        return None if failure is None else self._strike(failure)

    def substitute_raised(self, error: BaseException) -> None:
        """Raise ``Stopped`` if ``error``, which is just being raised, is this probe's target."""
        assert self.probe is not None
        kind = "", type(error).__qualname__
        if self.has_struck or not any(target.kind == kind for target in self.probe.targets):
            return
        failure = self.probe.by_origin.get((_stable_text(error), PREVIOUS_STEP_KEY.get()))
        if failure is not None and (self._log.is_async or self._log.is_main_branch()):
            raise self._strike(failure)

    def _strike(self, failure: Failure) -> BaseException:
        stopped = ProbeError("a rehearsal") if self.probe is not None and self.probe.is_second else Stopped()
        self.has_struck = True
        _STRUCK.set((self.probe, current_loop_task() or threading.get_ident()))
        self._identified[id(stopped)] = stopped, failure
        return stopped

    # ---- The end of a rehearsal ----

    @property
    def has_missed_error(self) -> bool:
        """Whether this probe was to replace an error outside the steps, which has not occurred again."""
        return self.probe is not None and self.probe.has_raised_target and not self.has_struck

    def end_probe(self) -> None:
        """Store the cleanup calls that this probe has found."""
        probe, findings = self.probe, self.findings
        assert probe is not None
        findings.probe = None
        if probe.is_second:
            findings.varies |= dict.fromkeys(probe.targets, not self._passed_keys <= findings.cleanup_keys)
            return
        if probe.distant_call is not None and probe.distant_call[1] not in self._passed_keys:
            # The call follows ordinary work, so it only equals a cleanup call.
            self._passed_keys.discard(probe.distant_call[0])
        findings.cleanup_keys |= self._passed_keys
        findings.cleanup_writes = max(findings.cleanup_writes, self.omitted_writes)
        reached = {failure for _error, failure in self._identified.values()}
        targets = probe.targets & reached if probe.may_miss else probe.targets
        findings.cleanup_names |= {target: self._passed[target] for target in targets}
        if probe.situation is not None and not any(self._passed[target][probe.call_name] for target in probe.targets):
            findings.make_final(probe.situation)

    def has_left_function(self, error: BaseException | None) -> bool:
        """Return whether this trial has ended with an error that passing over the cleanup cannot have caused."""
        if self._has_conclusion or not self.has_passed_over or error is None or not is_failure(error):
            return False
        if self.omitted_writes > self.findings.cleanup_writes:  # An `except` block's write would never be sent.
            return False
        if not self._has_invented_result:
            return True
        known = [each for each, _failure in self._identified.values()]
        known += [*self._genuine.values(), *[each.error for each in self._log.errors.pending]]
        known_ids = {id(part) for each in known for part in parts_of(each)}
        return not any(known_ids.isdisjoint(find_cause_ids(part, includes_contexts=False)) for part in parts_of(error))

    def end_trial(self) -> None:
        """Make the errors final after a trial whose failure does not count, unless it has asked for another one."""
        if not self._has_conclusion:
            self.findings.give_up()


def _stable_text(error: BaseException) -> str:
    return _VARYING_TEXT.sub("", error_message(error))


def _list_codes(error: BaseException) -> list[str]:
    """Return what distinguishes errors of one class, such as the status of an HTTP error."""
    try:
        sources = error, getattr(error, "response", None)
        codes = [getattr(source, name, None) for source in sources for name in _CODE_ATTRIBUTES]
    except Exception:  # noqa: BLE001  # A property of the user's class can raise anything.
        return []
    return [str(code) for code in codes if isinstance(code, int | str)]
