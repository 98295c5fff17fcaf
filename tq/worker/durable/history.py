"""A task's stored step records, arranged by operation and by the order in which their outcomes were delivered.

Several rows can describe one operation, such as the start of a wait and its result. They are folded into one ``Entry``.

A ``Timeline`` lists the entries of one attempt. When an attempt of a durable task fails, a RETRY row names the errors
that the next attempt retries. The next timeline keeps the entries before the first of those errors. Later entries
become *spare*: the retry may take another path, so it reuses them if it calls them, but it does not have to.
"""

from __future__ import annotations

from typing import NamedTuple

import attrs

from tq.model.divergence import Action
from tq.model.step_record import Kind, StepRecord

FAILURE_KINDS = (Kind.ERROR, Kind.CUT)


class Entry(NamedTuple):
    """What the history contains about one operation.

    Attributes:
        step: The latest record.
        time_ms: The log time of that record.
        number: The row number of the first record, by which operators refer to the entry.
        began: The position of the first record in the order of events.
        order: The position of the operation's end in the order of events, or None if it has not ended.
        first: The first record, which has the data for matching a call.
        previous: For an error or cancellation, the entry that applies if the failure is retried or cannot be repeated.
        is_final: Whether a failed attempt handled this error, so that it is never retried.
        attempt: For a spare entry, the index of the failed attempt that last used it.
    """

    step: StepRecord
    time_ms: int
    number: int
    began: float
    order: float | None
    first: StepRecord
    previous: Entry | None = None
    is_final: bool = False
    attempt: int | None = None

    @property
    def position(self) -> float:
        """The position of the entry's latest event."""
        return self.began if self.order is None else self.order

    @property
    def has_effect(self) -> bool:
        """Whether the entry shows completed work, which must not be repeated."""
        if self.step.kind in FAILURE_KINDS:
            return self.previous is not None and self.previous.has_effect
        return self.step.kind in (Kind.RESULT, Kind.TASKS)


@attrs.define
class Timeline:
    """The entries of one attempt, by key.

    Attributes:
        required: The entries that a replay must match.
        spare: The entries of earlier attempts that this attempt has not reused yet.
        retried: The keys of the failures that this attempt retries, each with the key of the step before it.
    """

    required: dict[bytes, Entry] = attrs.Factory(dict)
    spare: dict[bytes, Entry] = attrs.Factory(dict)
    retried: dict[bytes, bytes] = attrs.Factory(dict)


class History:
    """All records of one task.

    Attributes:
        is_durable: Whether the history was begun under the rules of ``@app.durable_task``.
        timelines: One timeline for each failed attempt, followed by the current one.
        passed: The keys that earlier runs of a plain task did not use.
        repeated: The names of the steps that a plain task seems to have repeated.
        patches: The names of the patches that the task has adopted.
        skipped: The row numbers of the entries that an operator has exempted from matching.
        bindings: The name of the call that an operator has bound to an entry, by the entry's row number.
        releases: The unused "run as new" resolutions, by their own row number.
        aliases: The record key that a call's key was matched to in this run, if the two differ.
    """

    def __init__(self) -> None:
        self.is_durable = False
        self.timelines = [Timeline()]
        self.passed: set[bytes] = set()
        self.repeated: set[str] = set()
        self.patches: set[str] = set()
        self.skipped: set[int] = set()
        self.bindings: dict[int, str] = {}
        self.releases: dict[int, StepRecord] = {}
        self.aliases: dict[bytes, bytes] = {}
        self._used_releases: dict[int, StepRecord] = {}
        self._events = 0
        self._failure_orders: dict[bytes, int] = {}  # A plain task records a failure later than it is raised.

    def add(self, number: int, time_ms: int, step: StepRecord) -> None:
        """Add the row with this number. Rows must be added oldest first."""
        for key, has_failed in step.ended:
            self._add_end(key, has_failed=has_failed)
        match step.kind:
            case Kind.START:
                self.is_durable = True
            case Kind.PASSED:
                self.passed.update(step.keys)
                self.repeated.update(step.repeated)
                if step.patch:
                    self.patches.add(step.patch)
            case Kind.RESOLUTION:
                self._add_resolution(number, step)
            case Kind.RETRY:
                self._begin_retry(step)
            case _:
                self._add_operation(number, time_ms, step)

    def attempts_to_check(self) -> list[Timeline]:
        """Return the histories of the failed attempts that have results which the current attempt has not reused yet.

        Before a retry, the task function is replayed against each of them to check that its code has not changed.
        Results that an operator has skipped do not count.
        """
        spare = self.timelines[-1].spare.values()
        attempts = {entry.attempt for entry in spare if entry.has_effect and entry.number not in self.skipped}
        return [timeline for index, timeline in enumerate(self.timelines) if index in attempts]

    def use_release(self, number: int) -> StepRecord | None:
        """Consume an operator's permission to run a call as new, and return its record, or None if there is none.

        ``number`` is the row in which that permission is stored.
        """
        if number in self.releases:
            self._used_releases[number] = self.releases.pop(number)
        return self._used_releases.get(number)

    def _next_event(self) -> int:
        """Return the next position in the order in which operations started and ended."""
        self._events += 1
        return self._events

    def _add_end(self, key: bytes, *, has_failed: bool) -> None:
        """Record where an operation's end falls in the order of events, when that end has no row of its own.

        This applies to the end of a sleep, to an outcome that was reused from a failed attempt, and to a failure whose
        row is written later. A reused outcome becomes one that replays must match.
        """
        timeline = self.timelines[-1]
        if has_failed:
            self._failure_orders[key] = self._next_event()
        elif (entry := timeline.spare.pop(key, None) or timeline.required.get(key)) is not None:
            timeline.required[key] = entry._replace(order=self._next_event(), attempt=None)

    def _add_operation(self, number: int, time_ms: int, step: StepRecord) -> None:
        """Merge a row about a step, sleep, wait or submission into that operation's entry in the current attempt.

        If the operation already has an entry, it keeps its first row's number and start position. A failure remembers
        the entry before it, which applies again if the failure is retried.
        """
        timeline, key, event = self.timelines[-1], step.key, self._next_event()
        old = timeline.spare.pop(key, None) or timeline.required.get(key)
        entry = Entry(step, time_ms, number, event, event if step.is_end else None, step)
        if old is not None:
            entry = entry._replace(number=old.number, began=old.began, first=old.first)
        if step.is_signal:
            if old is None:
                return  # The signal was discarded, so no call returned it.
            entry = entry._replace(order=old.order or event)  # The wait ended before its signal was recorded.
        # The operation raised or was cancelled. Keep its last entry that was not a failure, for use by a retry.
        if step.kind in FAILURE_KINDS:
            previous = old.previous if old is not None and old.step.kind in FAILURE_KINDS else old
            entry = entry._replace(previous=previous, order=self._failure_orders.pop(key, event))
        elif step.has_failed and self.is_durable and old is not None and old.step.kind is Kind.ERROR:
            entry = old._replace(previous=entry)  # The error stays in place until a RETRY row retries it.
        elif step.kind is Kind.PATCH:
            self.patches.add(step.name)
        self.passed.discard(key)
        # A call that an operator allowed to run as new is inserted where the task had paused, instead of at the end.
        if step.resolution is None or not self._insert_released(entry, step.resolution):
            timeline.required[key] = entry

    def _insert_released(self, entry: Entry, resolution: int) -> bool:
        """Insert a call that an operator allowed to run as new, just before the entry at which the task had paused.

        ``resolution`` is the row number of the operator's decision. A fractional position keeps the other entries in
        place. Return whether the call was inserted into the current attempt's timeline.
        """
        release = self.use_release(resolution)
        if release is None:
            return False
        is_placed = False
        for timeline in self.timelines:
            for entries in (timeline.required, timeline.spare):
                anchor = next((other for other in entries.values() if other.number == release.position), None)
                if anchor is not None:
                    position = anchor.position - 1 / (2 + resolution)  # Later resolutions are closer to the anchor.
                    order = None if entry.order is None else position
                    entries[entry.step.key] = entry._replace(began=position, order=order, attempt=anchor.attempt)
                    is_placed = timeline is self.timelines[-1]
        return is_placed

    def _add_resolution(self, number: int, step: StepRecord) -> None:
        """Store an operator's decision about a paused task: skip an entry, bind a call to it, or run a call as new."""
        if step.action == Action.SKIP:
            self.skipped.add(step.position)
        elif step.action == Action.USE_RECORDED:
            self.bindings[step.position] = step.name
        elif step.action == Action.RUN_NEW:
            self.releases[number] = step

    def _begin_retry(self, step: StepRecord) -> None:
        """Start the timeline of a new attempt, which retries the failed operations listed in ``step.keys``.

        Entries from before the first of those failures must still be replayed. Later entries become *spare*: the retry
        reuses them if it makes the same calls, but it may take another path. Failures that are not retried become
        final.
        """
        failed, attempt = self.timelines[-1], len(self.timelines) - 1
        retried = {key: failed.required[key] for key in step.keys if key in failed.required}
        if not retried:
            return
        first_failure = min(entry.position for entry in retried.values())
        timeline = Timeline({}, dict(failed.spare), failed.retried | {k: e.first.after for k, e in retried.items()})
        for key, entry in failed.required.items():
            if key in retried:
                # The retried operation returns to the state that it had before it failed.
                if entry.previous is not None:
                    timeline.spare[key] = entry.previous._replace(attempt=attempt)
                elif entry.step.resolution in self._used_releases:
                    # An operator had allowed this call to run as new. Restore that permission for the retry.
                    self.releases[entry.step.resolution] = self._used_releases[entry.step.resolution]
                continue
            if entry.step.kind in FAILURE_KINDS:
                entry = entry._replace(is_final=True)
            if entry.position < first_failure:
                timeline.required[key] = entry
            else:
                timeline.spare[key] = entry._replace(attempt=attempt)
        self.timelines.append(timeline)
