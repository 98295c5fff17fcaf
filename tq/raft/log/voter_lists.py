"""Membership lists, and how they are encoded in the log and in the file ``raft/members``.

- A membership entry holds the **complete** list. The list takes effect as soon as it is in the log, even if it is
  uncommitted, and also after a restart. If the entry is truncated, the previous list applies again. Consecutive lists
  differ by at most one voter (``membership/changes.py``), so their majorities always overlap.
- If the log has no list, the configured nodes are the voters. A joining node has no configured voters, so it never
  campaigns.
- A list records **which data directory is valid for each name** (``MemberRecord``). A node that returns with another
  directory has forgotten its promises and counts as a different member. Without a list, the initial members'
  directories are valid.
- A list also records each member's **target state** (``MemberState``). Non-voters receive the log but do not count
  toward a quorum.
- A record can include the member's addresses. A voter's record without addresses uses the original short form, so that
  older versions can read it. An entry cannot contain its own index, so null means "this entry".
- The last list at or below the start of the log is kept in a separate file, after compaction or when it arrives with a
  snapshot. That list is committed, so it can safely be stored before the log is changed.

The formats are:

    entry         1, 0xFF, CBOR [voter ids, {id: record}], or only the array of voter ids if there are no records.
                  Proposals must not start with 0xFF, and valid CBOR never does.
    record        [incarnation, admission index or null], optionally followed by state and [address, ...]
    raft/members  CRC-32C of the rest (4 bytes, little-endian), CBOR [index, voter ids, {id: record}]
"""

import enum
from collections.abc import Iterable, Mapping
from typing import Any

import attrs
from crc32c import crc32c

from tq import limits
from tq.errors import DataDamaged, InternalError
from tq.model import cbor
from tq.raft.log.damage_messages import describe_corruption
from tq.raft.log.records import MEMBERSHIP_PREFIX
from tq.raft.log.segments import DIRECTORY, TEMPORARY_SUFFIX
from tq.system import Disk

PATH = f"{DIRECTORY}/members"
_CHECKSUM_BYTES = 4
_FILE_BYTES_MAX = 16 * limits.KIB

Incarnation = bytes
"""The random ID of a data directory. A node that loses its directory gets a new one (``membership/bootstrap.py``)."""


class MemberState(enum.IntEnum):
    """A member's target state, which can differ from its current role. The numbers are stored."""

    VOTER = 0
    NON_VOTER = 1  # until it is up to date and its promotion keeps the number of voters odd
    LEAVING = 2


@attrs.frozen
class MemberRecord:
    """One member in a membership list.

    Attributes:
        incarnation: identifies the member's valid data directory.
        index: the entry that admitted the directory, or 0 for an initial member.
        addresses: the member's peer and client addresses, or empty to use the configured ones.
    """

    incarnation: Incarnation
    index: int
    state: MemberState = MemberState.VOTER
    addresses: tuple[str, ...] = ()

    def to_row(self, *, is_new: bool = False) -> list[Any]:
        """Return the record as a list for CBOR encoding.

        ``is_new`` means that the log entry being encoded is the one that admits this member. An entry cannot contain
        its own index, so None stands for it. A voter without addresses uses the short form that older versions can
        read.
        """
        row: list[Any] = [self.incarnation, None if is_new else self.index]
        if self.state is MemberState.VOTER and not self.addresses:
            return row
        return [*row, int(self.state), list(self.addresses)]


@attrs.frozen
class MembershipList:
    """One membership list.

    Attributes:
        index: the log entry that holds the list, or 0 if there is none.
        records: the record of each member. It is empty if the members' data directories are unknown.
    """

    index: int
    voters: tuple[str, ...]
    records: Mapping[str, MemberRecord] = attrs.field(factory=dict)

    @property
    def member_ids(self) -> set[str]:
        """The ids of all voters and non-voters."""
        return {*self.voters, *self.records}

    @property
    def rejoining(self) -> list[str]:
        """The members whose data directory was replaced, and that regain their vote in the next list."""
        # A record's ``state`` is the role that the member should reach, so these members do not vote yet but should.
        return [id for id in self.non_voters if self.records[id].state is MemberState.VOTER]

    @property
    def non_voters(self) -> list[str]:
        """The members that are not voters."""
        return [id for id in sorted(self.records) if id not in self.voters]


def is_membership_entry(payload: bytes) -> bool:
    return payload[:2] == MEMBERSHIP_PREFIX


def encode(
    ids: Iterable[str], records: Mapping[str, MemberRecord] | None = None, new_member: str | None = None
) -> bytes:
    """Return the payload of a log entry that sets the cluster's voters (``ids``) and member records.

    ``new_member`` names a member that this entry admits. Its record is marked so that decoding fills in the entry's own
    log index.
    """
    body: list[Any] = sorted(ids)
    # The payload is ``[voter ids, records]``, or only the voter ids if there are no records.
    if records:
        rows = {id: record.to_row(is_new=id == new_member) for id, record in sorted(records.items())}
        body = [body, rows]
    return MEMBERSHIP_PREFIX + cbor.dumps(body)


def decode(payload: bytes, index: int) -> MembershipList:
    """Parse the membership entry at ``index``. Raises ValueError."""
    return _parse_list(cbor.loads(payload[len(MEMBERSHIP_PREFIX) :]), index)


def pack(membership: MembershipList) -> bytes:
    """Encode a list together with its index, for the members file or a snapshot."""
    rows = {id: record.to_row() for id, record in sorted(membership.records.items())}
    return cbor.dumps([membership.index, list(membership.voters), rows])


def unpack(data: bytes) -> MembershipList:
    """Decode a membership list from the members file or a snapshot. Raises ValueError.

    The data is the CBOR array ``[log index, voter ids, member records]``, in which the records may be missing.
    """
    match cbor.loads(data):
        case [int(index), list(ids), *rest] if index >= 0:
            return _parse_list([ids, *rest] if rest else ids, index)
    raise ValueError("the value is not a list of voters")


def _parse_list(body: object, index: int) -> MembershipList:
    match body:
        case [list(ids), dict(rows)]:
            return MembershipList(
                index, _parse_ids(ids), {id: _parse_record(id, row, index) for id, row in rows.items()}
            )
        case list(ids):
            return MembershipList(index, _parse_ids(ids))
    raise ValueError("the value is not a list of voters")


def _parse_ids(ids: list[object]) -> tuple[str, ...]:
    if not all(isinstance(id, str) and id for id in ids):
        raise ValueError("the value is not a list of voters")
    return tuple(str(id) for id in ids)


def _parse_record(id: object, row: object, index: int) -> MemberRecord:
    """Parse one member record of the list in entry ``index``. Raises ValueError.

    The row is [data directory id, index of the entry that admitted it], optionally followed by the member's state and
    addresses. An index of None means that this entry admitted the member.
    """
    match row:
        case [bytes(incarnation), (int() | None) as stored_index, *optional_fields] if (
            isinstance(id, str) and id and len(incarnation) == limits.ID_BYTES and 0 <= (stored_index or 0) <= index
        ):
            admitted_index = index if stored_index is None else stored_index
            match optional_fields:
                case []:
                    return MemberRecord(incarnation, admitted_index)
                case [int(state), list(addresses)] if all(isinstance(address, str) for address in addresses):
                    return MemberRecord(incarnation, admitted_index, MemberState(state), tuple(addresses))
    raise ValueError(f"the member record of {id!r} is malformed")


class MembershipHistory:
    """The membership lists in the log, and the stored list that precedes them.

    Args:
        stored: the list in the members file.
        entries: the lists in the log, in order.

    Attributes:
        known_ids: every node in any list that this process has seen, including lists that have since been compacted.
    """

    def __init__(self, disk: Disk, stored: MembershipList | None, entries: list[MembershipList]) -> None:
        self._disk = disk
        self._stored = stored  # The list in the members file, which outlives log compaction.
        self._entries = entries  # The lists that are still in the log, oldest first.
        self.known_ids = {
            name for membership in [stored, *entries] if membership is not None for name in membership.member_ids
        }

    @property
    def current(self) -> MembershipList | None:
        """The newest membership list, whether or not it is committed, or None if there is no list."""
        return self.at(None)

    def at(self, index: int | None) -> MembershipList | None:
        """Return the list in effect after entry ``index``, or at the end of the log if ``index`` is None.

        That is the newest applicable list, whether it is in the log or in the members file, which preserves the list
        from compacted entries. Return None if there is no such list.
        """
        stored = self._stored
        if stored is not None and index is not None and stored.index > index:
            stored = None
        for membership in reversed(self._entries):
            if index is None or membership.index <= index:
                return membership if stored is None or membership.index > stored.index else stored
        return stored

    def on_append(self, index: int, payload: bytes) -> None:
        """Record a new membership entry. Raises InternalError if the payload is invalid."""
        try:
            self._entries.append(decode(payload, index))
        except ValueError as error:
            raise InternalError(f"entry {index} has an invalid membership list: {error}") from error
        self.known_ids |= self._entries[-1].member_ids

    def truncate_from(self, index: int) -> None:
        """Discard the lists from entry ``index`` onward."""
        while self._entries and self._entries[-1].index >= index:
            self._entries.pop()

    def persist_up_to(self, index: int) -> None:
        """Store the list in effect at ``index``, before the log is compacted up to that entry. Raises OSError."""
        membership = self.at(index)
        if membership is not None:
            self.store(membership)
        self._entries = [entry for entry in self._entries if entry.index > index]

    def reset(self) -> None:
        """Discard all lists of the log, which is now empty. The stored list applies."""
        self._entries = []

    def store(self, membership: MembershipList) -> None:
        """Durably write a membership list to the members file, unless the file's list is at least as new. Raises
        OSError.

        The file can be ahead of the log, because a new member receives the current list before it receives the log. An
        older list from that log must not replace it.
        """
        if self._stored is not None and self._stored.index >= membership.index:
            return
        body = pack(membership)
        temporary = PATH + TEMPORARY_SUFFIX
        if self._disk.exists(temporary):
            self._disk.remove(temporary)
        file = self._disk.open(temporary, create=True)
        file.append(crc32c(body).to_bytes(_CHECKSUM_BYTES, "little") + body)
        file.sync()
        file.close()
        self._disk.rename(temporary, PATH)
        self._disk.sync_directory(DIRECTORY)
        self._stored = membership
        self.known_ids |= membership.member_ids


def load(disk: Disk) -> MembershipList | None:
    """Return the list in the members file, or None if there is no file. Raises DataDamaged or OSError."""
    if not disk.exists(PATH):
        return None
    file = disk.open(PATH)
    try:
        data = file.read(0, _FILE_BYTES_MAX)
    finally:
        file.close()
    body = data[_CHECKSUM_BYTES:]
    try:
        if crc32c(body).to_bytes(_CHECKSUM_BYTES, "little") != data[:_CHECKSUM_BYTES]:
            raise ValueError("checksum mismatch")
        return unpack(body)
    except ValueError as error:
        raise DataDamaged(describe_corruption(PATH, 0, f"the membership list is invalid ({error})")) from error
