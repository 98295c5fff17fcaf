"""A node listens at another address than before: its own configuration says so, and the others learn it.

Theory
- The node tells each other one that it reaches. That is how it is found again though nobody else knows its address: it
  dials the others, which have stayed. It goes on when the log has it: one that is behind would not find it.
- Whoever leads writes it into the log, with the addresses of all: a list with the same voters, the same directories and
  the same standings (``raft/log/voter_lists.py``). So all have it after any restart, and tell clients and workers.
- A cluster whose log has no addresses goes by ``cluster.peers``, and once a list has them there is no way back to older
  versions. Files may differ there, as for one machine with two names. So a node that has not moved says nothing: what
  its file said last is noted in its data directory. One whose directory was lost may be on another machine, and does.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from tq.broker.cluster import notices
from tq.broker.cluster.notices import Notice
from tq.broker.core.context import NodeContext
from tq.config import PeerEntry
from tq.errors import ProtocolError, StorageFailed, TqError
from tq.model import cbor
from tq.raft.log import checksummed_file
from tq.raft.transport.frames import CHANNEL_STATUS

FILE_NAME: Final = "address"
UNKNOWN_ADDRESS: Final = b""
ANNOUNCE_INTERVAL_MS: Final = 3_000
"""It is said again: who was about to start may have missed it."""


class AddressAnnouncer:
    """refusal: why the log may not say yet what older versions of tq cannot read, or None.

    Raises StorageFailed: of its file."""

    def __init__(self, context: NodeContext, refusal: Callable[[], TqError | None]) -> None:
        self._context = context
        self._address_book = context.router.address_book
        self._check_format = refusal
        self._next_announce_ms = 0
        own = self._address_book.own_entry
        self._own_address = b"" if own is None else cbor.dumps([own.peer, own.client])
        self._saved_address = UNKNOWN_ADDRESS if own is None else self._load_saved_address()

    def announce_to(self, peer: str) -> None:
        """It can be reached now."""
        if self._has_unlogged_change or self._is_in_log:
            message = notices.encode(Notice.ADDRESS, {"listens": cbor.loads(self._own_address)})
            self._context.send(peer, CHANNEL_STATUS, message)

    def on_notice(self, peer: str, message: bytes) -> None:
        """Raises ProtocolError."""
        entry = parse_address_notice(peer, message)
        if self._address_book.update_address(entry):
            self._context.log.warning("peer address changed", peer=peer, address=entry.peer)

    def run_once(self) -> None:
        """Now and then."""
        context = self._context
        if context.clock.monotonic_ms() >= self._next_announce_ms:
            self._next_announce_ms = context.clock.monotonic_ms() + ANNOUNCE_INTERVAL_MS
            for peer in sorted(context.router.reachable):
                self.announce_to(peer)
        is_due = self._address_book.has_unlogged_change or (
            self._has_unlogged_change and self._saved_address != UNKNOWN_ADDRESS
        )
        if (
            context.node.is_leader
            and is_due
            and (self._address_book.has_logged_addresses or self._check_format() is None)
        ):
            with suppress(TqError):  # another change is under way
                where = {entry.id: (entry.peer, entry.client) for entry in self._address_book.nodes}
                _, index = context.node.update_addresses(where)
                context.log.warning("recording node addresses in the Raft log", index=index)
                context.wake()

    @property
    def _is_in_log(self) -> bool:
        """The log says where this node listens, or did."""
        return self._address_book.own_entry is not None and bool(
            self._address_book.logged_addresses(self._address_book.own_entry.id)
        )

    @property
    def _has_unlogged_change(self) -> bool:
        """This node has moved, and the log says nothing of it."""
        return self._own_address != self._saved_address and not self._is_in_log

    def _load_saved_address(self) -> bytes:
        """What the file has. If there is none, this node was there before there were such files, or is new."""
        disk, is_new = self._context.disk, not self._context.node.membership.voters
        try:
            noted = checksummed_file.read(disk, FILE_NAME)
            if noted is None:
                noted = UNKNOWN_ADDRESS if is_new else self._own_address
                checksummed_file.replace(disk, FILE_NAME, noted)
        except OSError as error:
            raise StorageFailed(
                f'cannot access the file "{FILE_NAME}" in the data directory: {error.strerror or error}'
            ) from error
        return noted


def parse_address_notice(peer: str, message: bytes) -> PeerEntry:
    """Where it says that it listens. Raises ProtocolError."""
    try:
        match notices.decode(message):
            case {"listens": [str(address), str(client), *_]}:
                return PeerEntry(peer, address, client)
    except ValueError as error:
        raise ProtocolError(f"node {peer} announced an invalid address: {error}") from error
    raise ProtocolError(f"node {peer} sent an address notice without an address")
