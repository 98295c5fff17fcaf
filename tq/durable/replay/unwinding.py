"""Runs the cleanup of a durable task that has ended with open ``finally`` and ``with`` blocks.

After a cancellation, a deadline or a failure that has interrupted the function, the broker appends an ENDING row and
runs the task again. That run replays the history, and cancels the function at the calls that have no outcome. The
cleanup calls that follow are recorded, retried and suspended like any others. The first of them stores where the
cancellation has occurred, so that later runs repeat it at the same point.

A call without an outcome may itself be a cleanup call whose block has already ended. It then finishes first. Probes at
the steps before it (``blocks.py``) prove that, and without a proof the cancellation interrupts it, as in Python. They
also detect the cleanup of a function that has swallowed its cancellation, because ``except asyncio.CancelledError``
does not catch their ``Stopped``. A bare ``except`` does, so the unwinding of such a function counts as failed.

A cancellation by tag or owner must never lose a cleanup. In a task with tags, every call whose own call stack is in a
cleanup block therefore finishes, even a wait. If a block is interrupted anyway, the unwinding fails.

The function is cancelled in the way that its code expects:

- A ``def`` function and its threads receive ``Stopped`` from each such call.
- On asyncio, the function's task is cancelled, so that task groups pass the cancellation on.
- On trio, one call at a time raises ``Stopped``. A cancel scope would also cancel everything that the cleanup awaits.
  Nurseries still cancel their other tasks, whose cleanup ``shields.py`` protects.
"""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import islice, pairwise
from typing import Any, Final, Protocol

from tq.attempt.state import AttemptState
from tq.client.inheritance import is_in_cleanup_block
from tq.durable.history.entries import Entry, History
from tq.durable.replay.blocks import REHEARSALS_MAX, Action, Blocks, Failure, Probe
from tq.durable.replay.branches import Branch, create_stop_error, is_cancellation
from tq.durable.replay.lost_cleanups import has_aborted_cleanup
from tq.durable.replay.matching import Call
from tq.durable.replay.sequencer import Sequencer
from tq.model.step_record import Kind
from tq.util.error_chain import find_causes
from tq.util.event_loop import current_loop_library, current_loop_task
from tq.verdicts import Fatal, Stopped, parts_of

NEAREST_STEPS: Final = 3  # These are always probed, whatever their names. Each probe costs a replay.
SIMILAR_CALLS_MAX: Final = 3
CANCELLED_CALL: Final[ContextVar[Unwinding | None]] = ContextVar("tq_cancelled_call", default=None)
"""Set in a ``def`` function's own thread once it has received its cancellation."""


class UnwoundRun(Protocol):
    """The members of ``StepLog`` that ``Unwinding`` uses."""

    context: AttemptState
    history: History
    sequencer: Sequencer
    blocks: Blocks | None

    @property
    def is_async(self) -> bool: ...
    @property
    def has_time_to_probe(self) -> bool: ...
    def is_main_branch(self) -> bool: ...
    def note_cancellation(self) -> None: ...


class Unwinding:
    """Decides which calls clean up, in one call of the function of an unwinding task."""

    def __init__(self, step_log: UnwoundRun) -> None:
        self.is_cancelled = False  # Whether this call of the function has received the cancellation.
        self.has_failed = False  # Whether a cleanup call has raised an error.
        self.earlier_tasks: frozenset[Any] = frozenset()  # The loop tasks that existed at the cancellation.
        self.waiting_cleanups: set[bytes] = set()  # The finishing steps that are in a backoff or waiting for limits.
        self._log = step_log
        self._stopped: set[object] = set()  # The branches that have made no cleanup call since their cancellation.
        self._interrupted: dict[object, Failure] = {}  # Each branch's first call that has waited for the cancellation.
        self._first_cleanups: dict[object, str] = {}  # The name of the first such call of each branch.
        self._undecided_name = ""  # The first call that was stopped although it may be cleanup.

    @property
    def is_replayed(self) -> bool:
        """Whether an earlier run has cancelled the function."""
        return self._log.history.cancelled_order is not None

    def admit(self, call: Call, handled: BaseException | None) -> None:
        """Mark a call that may be the one to cancel."""
        entry = call.entry
        has_outcome = entry is not None and entry.end_order is not None and entry.step.kind is not Kind.CUT
        branch = current_loop_task() or threading.get_ident()
        if is_cleaning_up := self._is_cleaning_up(handled):
            self._stop_repeated_handler(call, branch)
        if has_outcome or call.key in self._log.history.cleanup_keys or is_cleaning_up:
            return
        if CANCELLED_CALL.get() is self and not self._log.is_main_branch():
            return  # The cleanup of a `def` function has passed its context to this thread.
        if self.is_cancelled and self._log.is_async and current_loop_task() not in self.earlier_tasks:
            return  # The cleanup has started this coroutine or thread.
        call.awaits_ending = True
        call.is_spared = self._log.context.has_tags and is_in_cleanup_block()
        self._stopped.add(branch)
        if not self.is_cancelled:
            self._interrupted.setdefault(branch, Failure(call.key, (call.name, "")))

    def stop_again(self, call: Call) -> None:
        """Stop an asyncio task that has swallowed its cancellation, because nothing will cancel it again."""
        blocks, is_asyncio = self._log.blocks, self._log.is_async and current_loop_library() == "asyncio"
        if not call.awaits_ending or (is_asyncio and not current_loop_task().cancelling()):
            return
        if (
            call.has_effect
            and blocks is not None
            and not blocks.findings.swallowed.isdisjoint(self._find_interrupted())
        ):
            self._undecided_name = self._undecided_name or call.name
        if is_asyncio:
            raise create_stop_error()

    def find_swallowed_error(self) -> Fatal | None:
        """Return the error with which the unwinding ends if the function has hidden which of its calls are cleanup."""
        if not self._undecided_name:
            return None
        return Fatal(
            f"the function swallowed its cancellation and then called `{self._undecided_name}`. tq started no further "
            "steps outside an exception handler, so the steps of enclosing `finally` and `with` blocks may be missing. "
            "Clean up by hand, and catch `Exception` instead of `BaseException` or everything."
        )

    def find_aborted_error(self, ending: BaseException | None) -> Fatal | None:
        """Return the error with which the unwinding ends if the function's exception has left a cleanup unfinished."""
        if ending is None or not self._log.context.has_tags or not has_aborted_cleanup(ending):
            return None
        error = Fatal(
            "a `finally` block or a context manager's exit had begun before the task was stopped, and did not finish. "
            "Do its remaining work manually. A cancellation waits for the steps, sleeps and waits that such a block "
            "calls directly, so move its other slow code into a step."
        )
        error.__cause__ = ending
        return error

    def _find_interrupted(self) -> list[Failure]:
        """Return the call at which the current branch was cancelled, or else that of a branch it may have awaited."""
        own = self._interrupted.get(current_loop_task() or threading.get_ident())
        return [own] if own else list(islice(self._interrupted.values(), 1))

    def _stop_repeated_handler(self, call: Call, branch: object) -> None:
        """End a loop whose bare ``except`` would otherwise call its step for each of the remaining items."""
        if branch in self._stopped:
            self._stopped.remove(branch)
            if self._first_cleanups.pop(branch, None) == call.name:
                raise Stopped
            self._first_cleanups[branch] = call.name

    def _is_cleaning_up(self, handled: BaseException | None) -> bool:
        """Return whether a caller that is handling this exception is cleaning up after a cancellation."""
        if handled is None:
            return False
        # Earlier, `except TimeoutError` can have a cancellation as its cause.
        errors = find_causes(handled, includes_suppressed=True) if self.is_cancelled else parts_of(handled)
        # `GeneratorExit` does not show the error for which the generator is being closed.
        stops = (Stopped, GeneratorExit) if self.is_cancelled else Stopped
        return any(isinstance(error, stops) or _is_loop_cancellation(error) for error in errors)

    def note_cancellation(self, tasks: frozenset[Any] = frozenset()) -> None:
        if not self.is_cancelled:
            self.is_cancelled, self.earlier_tasks = True, tasks
            self._log.note_cancellation()

    def note_failure(self, call: Call) -> None:
        """Note that a call is raising a new or a replayed error."""
        self.has_failed |= (
            call.entry is None or call.entry.end_order is None or call.key in self._log.history.cleanup_keys
        )

    # ---- Cleanup calls that the ending has interrupted ----

    def may_finish(self, call: Call) -> bool:
        """Return whether it is worth finding out if this call without an outcome is a cleanup call."""
        blocks = self._log.blocks
        return call.has_effect and not call.is_spared and blocks is not None and blocks.probe is None

    def review(self, call: Call, branch: Branch, handled: BaseException | None) -> Action:
        """Ask for the next probe that could show that the call is a cleanup call.

        A task can have thousands of similar branches. One probe therefore covers all of them, and each reveals the
        cleanup of those that it cancels. After a few probes in vain, similar calls get no probes of their own.
        """
        assert self._log.blocks is not None
        findings, identity = self._log.blocks.findings, self._identify(call)
        interrupted = findings.interrupted.setdefault(identity, set())
        if call.key in interrupted or len(interrupted) >= SIMILAR_CALLS_MAX:
            return Action.RUN
        failures = list(self._log.blocks.find_failures(call, branch, handled))
        nearest, distant = self._list_steps_before(call)
        earlier = [*nearest, *distant]
        for failure in [*self._find_interrupted(), *earlier] if self.is_cancelled else [*failures[:1], *earlier]:
            if call.key in findings.cleanup_keys:
                return Action.RUN
            if failure not in findings.cleanup_names:
                similar = [] if failure in failures or findings.has_probed_branches else self._list_last_steps(failure)
                findings.has_probed_branches |= len(similar) > 1
                keys = (call.key, call.after) if failure in distant else None
                findings.probe = Probe(frozenset([failure, *similar]), may_miss=len(similar) > 1, distant_call=keys)
                return Action.REHEARSE
            if failure in failures and findings.cleanup_names[failure][call.name]:
                findings.cleanup_keys.add(call.key)  # Its arguments may depend on the error.
        # Its arguments may depend on how the block has ended. It is then missing from the cleanup that follows it.
        own = Failure(call.key, (call.name, ""))
        count = findings.cleanup_names[earlier[0]][call.name] if earlier and not self.is_cancelled else 0
        if count and call.key not in findings.cleanup_keys:
            if own not in findings.cleanup_names:
                findings.probe = Probe(frozenset([own]))
                return Action.REHEARSE
            if count > findings.cleanup_names[own][call.name]:
                findings.cleanup_keys.add(call.key)
        if call.key not in findings.cleanup_keys:
            interrupted.add(call.key)
        return Action.RUN

    def is_finishing(self, call: Call) -> bool:
        blocks = self._log.blocks
        return call.is_spared or (blocks is not None and call.has_effect and call.key in blocks.findings.cleanup_keys)

    @contextmanager
    def delaying_cancellation(self, call: Call) -> Iterator[None]:
        """Keep the cancellation from interrupting a cleanup step that is waiting for its next try."""
        if self.is_finishing(call):
            self.waiting_cleanups.add(call.key)
        try:
            yield
        finally:
            self.waiting_cleanups.discard(call.key)

    def _identify(self, call: Call) -> tuple[str, str]:
        previous = self._log.sequencer.matcher.find(call.after)
        return call.name, "" if previous is None else previous.step.name

    def _list_last_steps(self, failure: Failure) -> list[Failure]:
        """Return the steps with the name of this one that are the last to have ended in their branches."""
        entries = self._log.sequencer.matcher.entries.items()
        ended = {
            key: entry for key, entry in entries if entry.end_order is not None and entry.step.kind is not Kind.CUT
        }
        last_keys = ended.keys() - {entry.first_record.after for entry in ended.values()}
        if failure.origin not in last_keys:
            return []
        return [Failure(key, failure.kind) for key in last_keys if ended[key].step.name == failure.kind[0]]

    def _list_steps_before(self, call: Call) -> tuple[list[Failure], list[Failure]]:
        """Return the nearest and the other steps that may be in the body of a block whose cleanup makes the call.

        A branch that the call's own has awaited may have run that step. Beyond the nearest steps, a loop counts once.
        """
        assert self._log.blocks is not None
        matcher, key = self._log.sequencer.matcher, call.after
        chain: dict[bytes, Entry] = {}
        while key not in chain and (entry := matcher.find(key)) is not None:
            chain[key], key = entry, entry.first_record.after
        names = {key: entry.step.name for key, entry in chain.items()}
        steps = dict(islice(names.items(), NEAREST_STEPS))
        ends = {key: entry.end_order for key, entry in matcher.entries.items() if entry.end_order is not None}
        if ends and (latest := max(ends, key=ends.__getitem__)) not in self._log.history.cleanup_keys:
            steps[latest] = matcher.entries[latest].step.name
        kinds: dict[tuple[str, str], bytes] = {}  # The latest step by its name and that of its successor.
        # The rest of the rehearsals is kept for the nearest steps of other branches.
        if self._log.blocks.findings.rehearsal_count < REHEARSALS_MAX // 2 and self._log.has_time_to_probe:
            for key, (successor, name) in zip(names, pairwise([call.name, *names.values()]), strict=True):
                kinds.setdefault((name, successor), key)
            for key in sorted(ends.keys() - names.keys(), key=ends.__getitem__, reverse=True):
                kinds.setdefault((matcher.entries[key].step.name, ""), key)
        distant = [Failure(key, (name, "")) for (name, _successor), key in kinds.items() if key not in steps]
        return [Failure(key, (name, "")) for key, name in steps.items()], distant


def _is_loop_cancellation(error: BaseException) -> bool:
    """Like ``is_cancellation``, but also for a thread that has inherited the exception."""
    asyncio: Any = sys.modules.get("asyncio")
    return is_cancellation(error) or (asyncio is not None and isinstance(error, asyncio.CancelledError))
