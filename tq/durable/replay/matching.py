"""Matches the steps, sleeps and waits that a task function calls to the entries of its step history.

Each entry is matched at most once. A call is looked up by its key, and then by its fallback key (``second_key``). The
looser rules apply only to calls that are still unmatched when the function is blocked, so that an exact match always
takes precedence.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection
from functools import cached_property, partial
from itertools import takewhile
from typing import Any, Final

import attrs

from tq.durable.history.entries import AttemptHistory, Entry, History
from tq.durable.replay.branches import Branch, is_concurrent
from tq.durable.replay.call_sites import CallSite
from tq.model.step_record import READING_NAME, Kind, StepRecord

RecordTest = Callable[[StepRecord], bool]
EntryTest = Callable[[Entry], bool]
UNUSABLE_RECORD: Final = (
    "`use-recorded` was not applied, because the record is from another kind of call, or its winner cannot be found "
    "among the candidates of `first`. Deploy matching code, or use `run-new` and then `skip`"
)
AMBIGUOUS_THREADS: Final = (
    "`use-recorded` was not applied, because several threads hold such a call, and tq cannot tell which of them the "
    "record belongs to. Deploy matching code or a fallback worker"
)


class Call:
    """The identity of one durable operation in one run.

    Attributes:
        key: The operation's identifier within its task. A match replaces it with the key of the record.
        second_key: Another identifier, which is tried if ``key`` has no match. Empty if there is none.
        old_keys: Keys that are tried last and never stored, under which earlier code may have recorded the call.
        after: The key of the previous step in the caller's branch.
        ordinal: The number of operations that the run called before this one.
        is_step: Whether this is a call of a step's function, as opposed to a sleep, wait or submission.
        has_effect: Whether this is a step, a submission or a sent signal, and not only a wait.
        is_bare: Whether this is a step without arguments, which only the previous step identifies.
        has_undo: Whether this is a step with a compensation.
        is_in_thread: Whether another thread than the function's has made the call, so that its ordinal is arbitrary.
        receiver: The ID of the task to which the call sends a signal, if the call names one.
        returns_none: Whether the call's result is known to be None.
        awaits_ending: Whether the task is unwinding, and the call may be the one to cancel (``unwinding.py``).
        is_spared: Whether such a call is in a running cleanup block, which the cancellation must not interrupt.
        same_place: Tests whether a record was made at this place in the code, although with other arguments.
        same_call: Tests whether a record was made by an equal call, although after another step.
        can_use: Tests whether an operator may assign another call's entry to this one. None selects the
            default test.
        arguments: The positional and keyword arguments of the call, for local reports. They are never stored.
        site: The line that made the call. It is set only if the call may be held.
        entry: The matched entry.
        resolution: The row number of the resolution that let this call run as new.
    """

    name: str
    key: bytes
    second_key = b""
    old_keys: tuple[bytes, ...] = ()
    after = b""
    ordinal = 0
    is_step = False
    has_effect = False
    is_bare = False
    has_undo = False
    is_in_thread = False
    receiver = b""
    returns_none = False
    awaits_ending = False
    is_spared = False
    same_place: RecordTest | None = None
    same_call: RecordTest | None = None
    can_use: EntryTest | None = None
    arguments: tuple[tuple[Any, ...], dict[str, Any]] = ((), {})
    site: CallSite | None = None
    entry: Entry | None = None
    resolution: int | None = None


class Matcher:
    """Pairs the steps, sleeps and waits of one replay with the history entries of one attempt."""

    def __init__(self, history: History, attempt_history: AttemptHistory) -> None:
        """Index the history entries of one attempt.

        A replay must make the call of each *required* entry. The *reusable* entries are from failed attempts, and a
        replay may use their results but does not have to.
        """
        self._history = history
        self.attempt_history = attempt_history
        # Every entry that a call can match, by key.
        self.entries = attempt_history.reusable | attempt_history.required
        self._matched: set[bytes] = set()  # The keys of the entries that calls have matched.
        self.rejection = ""  # Why an operator's assignment of an entry to a call was not applied.
        # A record's fallback key, which survives some changes to the call, mapped to its main key.
        self._second_keys = {entry.first_record.second_key: key for key, entry in self.entries.items()}
        # The keys of the entries that register the compensations of a submission's tasks, by the submission's key.
        self._parts: dict[bytes, list[bytes]] = {}
        for key, entry in self.entries.items():
            if entry.step.part_of:
                self._parts.setdefault(entry.step.part_of, []).append(key)
        required = sorted(attempt_history.required.items(), key=lambda item: item[1].start_order)
        # The entries whose calls the replay must still make, oldest first.
        self.unmatched = {key: entry for key, entry in required if self._needs_match(entry)}
        # The entries of failed attempts that a call may still reuse.
        self.unused_reusable = {
            key: entry for key, entry in attempt_history.reusable.items() if self._needs_match(entry)
        }
        # The unfinished entries whose calls a replay has stopped waiting for.
        self.abandoned = {
            key: entry
            for key, entry in required
            if entry.has_start_record and key in history.unreplayed_keys and entry.number not in history.skipped_rows
        }
        # For each unmatched entry, the position in the recorded order by which it had been called, and its key. The
        # earliest is last, so that it can be popped.
        orders = [(self._called_by(entry), key) for key, entry in self.unmatched.items()]
        self._orders = sorted([(order, key) for order, key in orders if order is not None], reverse=True)

    def _called_by(self, entry: Entry) -> float | None:
        # A call that an operator has inserted precedes the calls that earlier runs made before it.
        return entry.end_order if self._history.has_resolutions else entry.called_order or entry.end_order

    def _needs_match(self, entry: Entry) -> bool:
        """Return whether a replay is expected to make the call that this history entry records.

        A checked replay must make every recorded call, except those that an operator has skipped. An unchecked
        one need not make a call that was cancelled (``CUT``). Neither makes one that an earlier replay has left out.
        """
        if entry.step.key in self._history.unreplayed_keys:
            return False
        if self._history.is_checked:
            return entry.number not in self._history.skipped_rows
        # An unchecked history does not store every error, so its replay may never reach a cancelled step.
        return entry.step.kind is not Kind.CUT

    # ---- Exact matches -------------------------------------------------------------------------------

    def take(self, key: bytes) -> Entry | None:
        """Mark the entry with this key as matched, and return it. Return None if there is none."""
        entry = self.entries.get(key)
        if entry is not None:
            self._matched.add(key)
            self.unmatched.pop(key, None)
            self.unused_reusable.pop(key, None)
            self.abandoned.pop(key, None)
        return entry

    def find(self, key: bytes) -> Entry | None:
        """Return the entry with this key without matching it, or None."""
        return self.entries.get(key)

    def is_taken(self, key: bytes) -> bool:
        return key in self._matched

    def match(self, call: Call) -> None:
        """Set ``call.entry`` to an unused history entry with the same identity, if there is one.

        The call's own key is tried first, and then the key that the same call matched earlier in this run. The fallback
        keys (``second_key``) of the entries and of the call come last. They still identify a call after its main key
        has changed, for example because an argument's class has gained a field with a default.
        """
        if not self.entries:
            return
        previously_matched_key = self._history.key_aliases.get(call.key)
        keys = [call.key, previously_matched_key, self._second_keys.get(call.key)]
        for fallback in filter(None, (call.second_key, *call.old_keys)):
            keys += [self._second_keys.get(fallback), fallback]
        for key in keys:
            if key is not None and key in self.entries and key not in self._matched:
                self._bind(call, key)
                return

    def _bind(self, call: Call, key: bytes) -> None:
        """Match the call to the history entry with this key, which becomes the call's key.

        If the call had another key, the pair is remembered, so that a further replay in this run finds the same entry.
        """
        if key != call.key:
            self._history.key_aliases[call.key] = key
        call.key, call.entry = key, self.take(key)
        for part in self._parts.get(key, ()):
            self.take(part)

    # ---- Looser matches ------------------------------------------------------------------------------

    def match_same_place(self, call: Call) -> bool:
        """Match the call to an unused entry that passes its ``same_place`` test, and return whether there was one.

        An example is a sleep whose duration has changed. A call without that test must match exactly.
        """
        if call.same_place is None or call.entry is not None:
            return False
        for entries in (self.unmatched, self.unused_reusable):
            for key, entry in entries.items():
                if entry.first_record.name == call.name and call.same_place(entry.first_record):
                    self._bind(call, key)
                    return True
        return False

    def match_same_call(self, held: Collection[Call]) -> Call | None:
        """Match the oldest unmatched entry to a call that has only moved within the function, and return that call.

        A call's key can depend on the step before it, so it changes if the code puts another step there. Return None
        unless exactly one of the ``held`` calls, which await a match, is otherwise equal to the recorded call.
        """
        call = self.find_same_call(held)
        if call is not None:
            self._bind(call, next(iter(self.unmatched)))
        return call

    def find_same_call(self, held: Collection[Call]) -> Call | None:
        """Return the call that ``match_same_call`` would match, without matching it."""
        record = next(iter(self.unmatched.values())).first_record
        calls = [call for call in held if call.name == record.name and call.entry is None]
        is_unambiguous = len(calls) == 1 or (calls and record.name == READING_NAME)  # Readings follow their order.
        return calls[0] if is_unambiguous and _is_same_call(calls[0], record) else None

    def waive_readings(self) -> bool:
        """Stop requiring the oldest unmatched entries that are readings of the clock. Return whether there were any.

        A reading has no effect that could be repeated, and may come from a callback or the handler of a past error.
        """
        keys = list(takewhile(lambda key: self.unmatched[key].step.name == READING_NAME, self.unmatched))
        for key in keys:
            del self.unmatched[key]
        return bool(keys)

    def can_abandon(self, entry: Entry) -> bool:
        """Return whether a replay may omit the entry's call, provided that it makes no other call in its place.

        An unfinished operation has no outcome on which later calls could depend. Unchanged code omits it if its branch
        was about to lose a race. One that has stored a compensation or a try stays required until it has failed.
        """
        has_only_started = entry.step.kind is Kind.STARTING
        return entry.is_unfinished and (has_only_started or entry.step.key in self.attempt_history.retried)

    def abandon_unfinished(self, before: float = math.inf) -> list[bytes]:
        """Stop requiring the operations that were unfinished at this position, and return their keys.

        They include those that were cancelled later, probably because of the outcome at that position.
        """
        abandoned = {
            key: entry
            for key, entry in self.unmatched.items()
            if self.can_abandon(entry) or (entry.step.kind is Kind.CUT and entry.position > before)
            if (entry.called_order or entry.start_order) < before
        }
        for key in abandoned:
            del self.unmatched[key]
        self.abandoned |= abandoned
        return list(abandoned)

    def is_new(self, call: Call) -> bool:
        """Return whether no earlier run is known to have made this call."""
        return call.entry is None and call.key not in self.attempt_history.retried

    def apply_resolution(self, held: Collection[Call], *, is_stalled: bool) -> Call | None:
        """Apply an operator's decision about a task that paused because its code no longer matched its step history.

        ``held`` lists the calls that are waiting because they match no history entry. For the entry at which the task
        paused, the operator can have made one of two decisions:

        - Let a call run as a new step (``run_permissions``).
        - Give a call the entry's recorded outcome (``assigned_calls``).

        Return the call that the decision names, or None if no decision applies. ``is_stalled`` means that the
        function's threads have had time to make their calls.
        """
        history = self._history
        if not history.assigned_calls and not history.run_permissions:
            return None
        # A task pauses at its oldest unmatched entry or, if it has none, at an entry that a new call resembles.
        unused = [*self.unused_reusable.values(), *self.abandoned.values()]
        entries = [next(iter(self.unmatched.values()))] if self.unmatched else unused
        new_calls = [call for call in held if call.entry is None]
        for entry in entries:
            # A permission to run applies only to a pause at an unmatched entry. Each permission is stored as a history
            # row.
            permissions = history.run_permissions if self.unmatched else {}
            for permission_row, permission in permissions.items():
                call = next((call for call in new_calls if call.name == permission.name), None)
                if permission.position == entry.number and call is not None:
                    call.resolution = permission_row
                    history.use_run_permission(permission_row)
                    return call
            # `assigned_calls` maps an entry's row number to the name of the call that is to receive its outcome.
            calls = [call for call in new_calls if call.name == history.assigned_calls.get(entry.number)]
            # A submission's compensations are stored before the submission itself, so the task pauses at one of them.
            assigned = self.entries.get(entry.step.part_of, entry)
            # Older workers apply every assignment. Once the task has continued, its later rows depend on that.
            if calls and entry.number in history.unconfirmed_assignments:
                calls = [call for call in calls if (call.can_use or partial(_can_continue, call))(assigned)]
                self.rejection = "" if calls else UNUSABLE_RECORD
            if calls and (call := self._choose_assignee(calls, entry, assigned, is_stalled=is_stalled)):
                self._bind(call, assigned.step.key)
                return call
        return None

    def _choose_assignee(self, calls: list[Call], entry: Entry, assigned: Entry, *, is_stalled: bool) -> Call | None:
        """Return the call that is to receive an assigned entry, or None if that cannot be decided, or not yet.

        An assignment has only a name. The best call follows the same step as the recorded one and has its receiver.
        Among equals, the position in the run's calls decides. Threads arrive in any order, so they must be awaited
        instead, and two equal ones could receive each other's outcomes.
        """
        record, ids = assigned.first_record, assigned.step.ids

        def differences(call: Call) -> tuple[bool, bool]:
            return call.after != record.after, bool(
                call.is_in_thread and call.receiver and ids
            ) and call.receiver not in ids

        best = min(calls, key=lambda call: (differences(call), call.ordinal != record.ordinal))
        if not best.is_in_thread:
            return best
        # The task has continued after a confirmed assignment, so its replays must not be rejected.
        is_confirmed = entry.number not in self._history.unconfirmed_assignments
        if is_confirmed:
            return best if is_stalled or not any(differences(best)) else None
        if sum(differences(call) == differences(best) for call in calls) > 1:
            self.rejection = AMBIGUOUS_THREADS
            return None
        return best if is_stalled else None

    # ---- Queries -------------------------------------------------------------------------------------

    @property
    def has_unused_entries(self) -> bool:
        """Whether a new call could resemble an entry that the replay need not match."""
        return bool(self.unused_reusable or self.abandoned)

    def has_reached(self, order: float) -> bool:
        """Return whether the replay has made every call that was recorded before this position."""
        oldest = next(iter(self.unmatched.values()), None)
        return (oldest is None or oldest.start_order > order) and self.first_uncalled_order > order

    def is_optional(self, entry: Entry) -> bool:
        """Return whether a replay may use the entry at any point, or not at all.

        That applies to entries that are left over from a failed attempt, and to those that an operator has skipped.
        """
        return entry.failed_attempt is not None or entry.number in self._history.skipped_rows

    @property
    def first_uncalled_order(self) -> float:
        """The position by which an earlier run had made the first call that is not replayed yet, or infinity.

        Later outcomes have to wait for that call, because they could cancel its branch before the call is made.
        """
        orders = self._orders
        while orders:
            earliest_order, key = orders[-1]
            if key in self.unmatched:
                return earliest_order
            orders.pop()  # The call has been made since the list was built.
        return math.inf

    def unused_records(self) -> list[StepRecord]:
        """Return the records that this replay should have used but has not."""
        return [
            entry.step
            for key, entry in self.attempt_history.required.items()
            if key not in self._matched
            # CUT is the record of a cancelled call.
            and entry.step.kind is not Kind.CUT
            and key not in self.abandoned
            and entry.number not in self._history.skipped_rows
        ]

    def find_resembled(self, call: Call) -> Entry | None:
        """Return a result from a failed attempt that probably belongs to this unmatched call, or None.

        After a code change, a call may no longer match the result that it stored in a failed attempt. Running it would
        repeat a side effect, so the caller pauses the task if such a result is found.

        The result must be unused and have the call's name. In addition, one of these must be true:

        - The call follows some step, and the result is from the only operation that followed that step in the failed
          attempt.
        - Neither the call nor the recorded step has arguments (``is_bare``).

        A result is ignored if an operator has allowed the call to run in spite of it. An unfinished operation counts
        like a result. If the replay has abandoned it, the call only needs to have its name and follow the same step.
        """
        # Nothing resembles a call that is already matched, or that failed earlier and is now meant to run again.
        if not self.is_new(call):
            return None
        for abandoned in self.abandoned.values():
            if (abandoned.first_record.name, abandoned.first_record.after) == (call.name, call.after):
                return abandoned
        candidates = [self._only_successors.get(call.after), *(self._bare_results if call.is_bare else ())]
        for entry in candidates:
            if entry is not None and entry.first_record.name == call.name and entry.step.key in self.unused_reusable:
                is_allowed = any(
                    permission.position == entry.number and permission.name == call.name
                    for permission in self._history.run_permissions.values()
                )
                if not is_allowed:
                    return entry
        return None

    @cached_property
    def _only_successors(self) -> dict[bytes, Entry]:
        """For each step that exactly one operation followed in a failed attempt, that operation's entry, by the step's
        key.

        Only operations that may have had an effect are included. A new call after the same step is probably that one
        with changed code. If several operations followed the step, there is no telling which one the call corresponds
        to.
        """
        # Map each operation's key to the key of the step before it. `retried` adds the operations that failed.
        preceding_keys = self.attempt_history.retried | {
            key: entry.first_record.after for key, entry in self.entries.items()
        }
        successor_counts = Counter(preceding_keys.values())
        reusable = self.attempt_history.reusable.values()
        return {
            entry.first_record.after: entry
            for entry in reusable
            if entry.must_not_repeat and successor_counts[entry.first_record.after] == 1
        }

    @cached_property
    def _bare_results(self) -> list[Entry]:
        return [
            entry
            for entry in self.attempt_history.reusable.values()
            if entry.must_not_repeat and entry.first_record.is_bare
        ]


def _can_continue(call: Call, entry: Entry) -> bool:
    """Return whether a call can take over another call's entry.

    Any call can receive an outcome. An entry without one describes work in progress, which only the same kind of call
    can continue.
    """
    match entry.step.kind:
        case Kind.STARTING:
            return call.has_effect and call.is_step != entry.step.is_submission
        case Kind.BEGUN | Kind.TRY:
            return call.is_step and not entry.step.part_of
        case Kind.SLEEP:
            return not call.is_step and call.name == entry.step.name
        case Kind.TASKS:  # A wait for a signal has no IDs.
            return not call.is_step and (bool(entry.step.ids) or call.name == entry.step.name)
        case Kind.PATCH:
            return False
    return True


def _is_same_call(call: Call, record: StepRecord) -> bool:
    """Return whether a call equals the recorded one of the same name, apart from the step that precedes it."""
    return (call.is_bare and record.is_bare) or (call.same_call is not None and call.same_call(record))


# ---- Ambiguous calls ---------------------------------------------------------------------------------
# Detects concurrent step calls whose results a replay could swap.
#
# Equal calls of a step are distinguished only by their order. Concurrent branches (``branches.py``) may reach them in a
# different order on replay, and then each receives the other's result. That is harmless if the results are equal.
# Otherwise it depends on the program, so only ``crash_at_each_step`` reports it.


@attrs.define(eq=False)
class TrackedCall:
    """One step call. ``result_hashes`` is shared with the equal calls that could take its place on replay."""

    branch: Branch
    result_hashes: set[int]
    is_running: bool = False


class AmbiguousCallDetector:
    """Compares the results of equal, concurrent step calls within one run."""

    def __init__(self) -> None:
        self.step_names: set[str] = set()  # The steps whose results a replay could swap.
        self._shared_methods: set[str] = set()  # The step methods that have been called on more than one object.
        # The latest call for each hash of a step's name and arguments.
        self._last_calls: dict[bytes, TrackedCall] = {}

    def record_call(self, key: bytes, branch: Branch) -> TrackedCall:
        """Track a step call. ``key`` is a hash of the step and its arguments.

        If the previous call with that key is still running or belongs to a concurrent branch, a replay could swap their
        results. The calls then share one set of result hashes, which reveals whether the results differ.
        """
        previous = self._last_calls.get(key)
        is_ambiguous = previous is not None and (previous.is_running or is_concurrent(previous.branch, branch))
        call = self._last_calls[key] = TrackedCall(
            branch, previous.result_hashes if previous and is_ambiguous else set()
        )
        return call

    def record_shared_method(self, name: str) -> bool:
        """Record that the step method ``name`` was called on several objects. Return True only the first time.

        A replay can tell such calls apart only by their order, so it could swap their results. The caller warns about
        that once per method.
        """
        is_new = name not in self._shared_methods
        self._shared_methods.add(name)
        return is_new

    def record_result(self, call: TrackedCall, name: str, result: bytes | None) -> None:
        """Record a call's result, and list the step if its interchangeable calls have differed."""
        call.result_hashes.add(hash(result))
        if len(call.result_hashes) > 1:
            self.step_names.add(name)


def advice_for(name: str) -> str:
    """Return how to tell the concurrent calls of the step ``name`` apart."""
    if name == READING_NAME:
        return "Call `now()` before the branches start, or inside a step that takes the branch's item as an argument."
    return "Give each call its own key with `step(key=...)`."
