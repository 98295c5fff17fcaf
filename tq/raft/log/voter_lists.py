"""Who votes, and with which disk, as the log has it.

Theory
- An entry of our own holds the **whole** list of voters. It counts from the moment it stands in the log, committed or
  not, and after a restart too; if it is cut away, the one before counts again. One differs from the next by one voter
  (voting.py sees to that), so that any majority of one meets any majority of the next.
- Where no entry says anything, the list that the node was configured with counts. A joiner's is empty: it follows,
  and never campaigns.
- A list also says **which data directory counts under each name** (``Admission``): a name that comes back with another
  one has forgotten what it promised, and is another member. Where no list says anything, those that formed the cluster
  count.
- And **what is wanted of each** (``Standing``): to vote, to follow until it may vote, to go. Who is admitted and does
  not vote follows: it gets the log, and nobody waits for it (voting.py, growing.py).
- And where it listens. A seat that says no more than its directory is written as before there was more to say, so that
  older versions read it. An entry cannot name its own index, so it says null for "this one".
- What is compacted away, or comes with a snapshot, stands in a file of its own: the last list at or below where the
  log begins. It is committed, so it may be known before the log is cut.

    entry     1, 0xFF, CBOR [ids of the voters, {id: seat}], or, with nothing to say of directories, the array of ids
              alone. What is proposed may not begin with 0xFF (no CBOR does)
    seat      [incarnation, index of the entry that admitted it or null], or [..., standing, [address, ...]]
    raft/members     CRC-32C of the rest (4 bytes, little-endian), CBOR [index, ids, {id: seat}]
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from typing import Any

import attrs
from crc32c import crc32c

from tq import limits
from tq.errors import DataDamaged, InternalError
from tq.model import cbor
from tq.raft.log.damage_messages import describe_corruption
from tq.raft.log.records import MEMBERSHIP_PREFIX as MARK
from tq.raft.log.segments import DIRECTORY, TEMPORARY_SUFFIX
from tq.system import Disk

PATH = f"{DIRECTORY}/members"
_CHECKSUM_BYTES = 4
_FILE_BYTES_MAX = 16 * limits.KIB


class MemberState(enum.IntEnum):
    """What is wanted of a member, whatever it does now. Stored."""

    VOTER = 0
    NON_VOTER = 1  # until it is up to date and its vote makes the number odd
    LEAVING = 2


@attrs.frozen
class MemberRecord:
    """The data directory that counts under a name. index: of the entry that says so; 0: it helped to form the cluster.
    addresses: where it listens, for members and for clients; empty: as the configuration has it."""

    incarnation: bytes
    index: int
    state: MemberState = MemberState.VOTER
    addresses: tuple[str, ...] = ()

    def to_row(self, *, is_new: bool = False) -> list[Any]:
        """As it is stored. is_new: this very entry admits it."""
        row: list[Any] = [self.incarnation, None if is_new else self.index]
        if self.state is MemberState.VOTER and not self.addresses:
            return row
        return [*row, int(self.state), list(self.addresses)]


@attrs.frozen
class MembershipList:
    """The list that entry ``index`` holds; 0: none does. admitted: by name; empty: nothing is known of directories."""

    index: int
    voters: tuple[str, ...]
    records: Mapping[str, MemberRecord] = attrs.field(factory=dict)

    @property
    def member_ids(self) -> set[str]:
        """All members, whether or not they vote."""
        return {*self.voters, *self.records}

    @property
    def rejoining(self) -> list[str]:
        """Whose directory was replaced, and who votes again from the next list on."""
        return [id for id in self.non_voters if self.records[id].state is MemberState.VOTER]

    @property
    def non_voters(self) -> list[str]:
        """Who is admitted and does not vote."""
        return [id for id in sorted(self.records) if id not in self.voters]


def is_membership_entry(payload: bytes) -> bool:
    return payload[:2] == MARK


def encode(ids: Iterable[str], admitted: Mapping[str, MemberRecord] | None = None, new: str | None = None) -> bytes:
    """new: whom this very entry admits, in ``admitted`` under whatever index."""
    body: list[Any] = sorted(ids)
    if admitted:
        seats = {id: seat.to_row(is_new=id == new) for id, seat in sorted(admitted.items())}
        body = [body, seats]
    return MARK + cbor.dumps(body)


def decode(payload: bytes, index: int) -> MembershipList:
    """What entry ``index`` says. Raises ValueError."""
    return _parse_list(cbor.loads(payload[len(MARK) :]), index)


def pack(voters: MembershipList) -> bytes:
    """For a file, and for members that get a snapshot."""
    seats = {id: seat.to_row() for id, seat in sorted(voters.records.items())}
    return cbor.dumps([voters.index, list(voters.voters), seats])


def unpack(data: bytes) -> MembershipList:
    """Raises ValueError."""
    match cbor.loads(data):
        case [int(index), list(ids), *rest] if index >= 0:
            return _parse_list([ids, *rest] if rest else ids, index)
    raise ValueError("the value is not a list of voters")


def _parse_list(body: object, index: int) -> MembershipList:
    match body:
        case [list(ids), dict(seats)]:
            return MembershipList(
                index, _parse_ids(ids), {id: _parse_record(id, seat, index) for id, seat in seats.items()}
            )
        case list(ids):
            return MembershipList(index, _parse_ids(ids))
    raise ValueError("the value is not a list of voters")


def _parse_ids(ids: list[object]) -> tuple[str, ...]:
    if not all(isinstance(id, str) and id for id in ids):
        raise ValueError("the value is not a list of voters")
    return tuple(str(id) for id in ids)


def _parse_record(id: object, seat: object, index: int) -> MemberRecord:
    match seat:
        case [bytes(incarnation), (int() | None) as at, *more] if (
            isinstance(id, str) and id and len(incarnation) == limits.ID_BYTES and 0 <= (at or 0) <= index
        ):
            known = index if at is None else at
            match more:
                case []:
                    return MemberRecord(incarnation, known)
                case [int(standing), list(addresses)] if all(isinstance(address, str) for address in addresses):
                    return MemberRecord(incarnation, known, MemberState(standing), tuple(addresses))
    raise ValueError(f"the member record of {id!r} is malformed")


class MembershipHistory:
    """
    Args:
        stored: what the file has.
        entries: what the log has, in order.

    Attributes:
        names: every node in any list that this process has seen, including lists that have since been compacted.
    """

    def __init__(self, disk: Disk, stored: MembershipList | None, entries: list[MembershipList]) -> None:
        self._disk = disk
        self._stored = stored
        self._entries = entries
        self.known_ids = {name for voters in [stored, *entries] if voters is not None for name in voters.member_ids}

    @property
    def current(self) -> MembershipList | None:
        return self.at(None)

    def at(self, index: int | None) -> MembershipList | None:
        """The list in force after entry ``index``; None: at the end of the log."""
        stored = self._stored
        if stored is not None and index is not None and stored.index > index:
            stored = None
        for voters in reversed(self._entries):
            if index is None or voters.index <= index:
                return voters if stored is None or voters.index > stored.index else stored
        return stored

    def on_append(self, index: int, payload: bytes) -> None:
        """Raises InternalError if it holds no list."""
        try:
            self._entries.append(decode(payload, index))
        except ValueError as error:
            raise InternalError(f"entry {index} has an invalid membership list: {error}") from error
        self.known_ids |= self._entries[-1].member_ids

    def truncate_from(self, index: int) -> None:
        """Entries from ``index`` on are gone."""
        while self._entries and self._entries[-1].index >= index:
            self._entries.pop()

    def persist_up_to(self, index: int) -> None:
        """Before the log is compacted up to ``index``: what it says there is stored. Raises OSError."""
        voters = self.at(index)
        if voters is not None:
            self.store(voters)
        self._entries = [entry for entry in self._entries if entry.index > index]

    def reset(self) -> None:
        """The log is empty now: what is stored counts."""
        self._entries = []

    def store(self, voters: MembershipList) -> None:
        """Durable when this returns. A later one stays: a new member has that before it has the log. Raises OSError."""
        if self._stored is not None and self._stored.index >= voters.index:
            return
        body = pack(voters)
        temporary = PATH + TEMPORARY_SUFFIX
        if self._disk.exists(temporary):
            self._disk.remove(temporary)
        file = self._disk.open(temporary, create=True)
        file.append(crc32c(body).to_bytes(_CHECKSUM_BYTES, "little") + body)
        file.sync()
        file.close()
        self._disk.rename(temporary, PATH)
        self._disk.sync_directory(DIRECTORY)
        self._stored = voters
        self.known_ids |= voters.member_ids


def load(disk: Disk) -> MembershipList | None:
    """What the file has. Raises DataDamaged, OSError."""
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
