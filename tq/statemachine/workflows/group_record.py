"""The stored record of a group. ``group.py`` describes groups, and changes the record."""

from typing import Final, Self

import attrs

from tq.model import cbor
from tq.model.enums import FINAL_STATES, State
from tq.statemachine.tasks.task import Membership

UNNEEDED, STEP_UNFINISHED, STEP_ENDED = range(len(State), len(State) + 3)
"""The columns that follow those for the task states."""
COLUMNS: Final = len(State) + 3
UNFINISHED_STATES: Final = tuple(sorted(set(State) - FINAL_STATES))


@attrs.define(eq=False)
class Group:
    """A group. Times are log time in milliseconds, and 0 means unset.

    Attributes:
        state: Running, completed, cancelled or dead.
        open_ms: How long the group may stay open with no additions and no unfinished members. 0 means closed.
        timer_ms: When the group's timer fires.
        depth: The number of enclosing groups.
        member_rows: The number of members that still exist.
        is_purging: The group is deleted along with its last member.
        pending_retries: Retries that have not reached every member. The group stays unfinished until they have, so the
            caller of a retry waits for the new outcome.
        queues: The queues of its members, including nested ones.
        placeholder_rows: The number of positions held by aliases and purged members.
        original: The group whose members this one lists in another order (``mirrors.py``), or empty.
        mirrors: The groups whose ``original`` is this one.
        purged_failure_count: The number of failed members that were purged on their own.
        is_retried_alone: In this entry, resuming the group does not restore the tasks skipped because of it.
        is_dirty: The group's state must be derived again.
    """

    id: bytes
    name: str
    created_ms: int
    state: State = State.RUNNING
    reason: int = 0
    open_ms: int = 0
    ended_ms: int = 0
    timer_ms: int = 0
    depth: int = 0
    member_rows: int = 0
    has_children: bool = False
    is_cancelled: bool = False
    is_abandoned: bool = False
    is_purging: bool = False
    pending_retries: int = 0
    counts: list[int] = attrs.field(factory=lambda: [0] * COLUMNS)
    queues: list[str] = attrs.field(factory=list)
    placeholder_rows: int = 0
    original: bytes = b""
    mirrors: list[bytes] = attrs.field(factory=list)
    purged_failure_count: int = 0
    member: Membership | None = None
    is_retried_alone: bool = False
    is_dirty: bool = False

    def pack(self) -> bytes:
        """Encode the group as a CBOR array for the store.

        The ID is omitted because it is the row's key. ``is_retried_alone`` and ``is_dirty`` are omitted because they
        last only for one log entry.
        """
        fields = attrs.astuple(self, recurse=False)
        _id, name, created, state, reason, *rest, member, _is_retried_alone, _is_dirty = fields
        for later_field in (self.purged_failure_count, self.mirrors, self.original, self.placeholder_rows):
            if later_field:
                break
            rest.pop()  # Empty fields at the end are omitted, to match the rows of older formats.
        return cbor.dumps([name, created, int(state), int(reason), *rest, None if member is None else member.pack()])

    @classmethod
    def unpack(cls, id: bytes, raw: bytes) -> Self:
        """Decode a stored group. The last item (``member``) is its membership in an enclosing group, or None."""
        *fields, member = cbor.loads_shaped(raw)
        group = cls(id, *fields)
        group.state = State(group.state)
        group.member = None if member is None else Membership(*Membership.PACKED.unpack(member))
        return group

    @property
    def all_ids(self) -> list[bytes]:
        """The IDs under which tasks can wait for this group: its own, and those of its mirrors."""
        return [self.id, *self.mirrors]

    @property
    def total(self) -> int:
        """The number of members that the group has ever had, without the steps, whose counters come last."""
        return sum(self.counts[:STEP_UNFINISHED])

    @property
    def unfinished_count(self) -> int:
        """The number of unfinished members, including intermediate tasks of chains, plus the retries in progress.

        Retrying a large group takes several log entries. Such a retry counts as unfinished until it has processed every
        member, so that the group cannot finish before then.
        """
        return (
            sum([self.counts[state] for state in UNFINISHED_STATES])
            + self.counts[STEP_UNFINISHED]
            + self.pending_retries
        )

    @property
    def failure_count(self) -> int:
        return sum([self.counts[state] for state in FINAL_STATES]) - self.counts[State.COMPLETED]
