"""Address changes: a node whose configured address has changed announces it, and the leader records it in the log.

- The node sends its address to every peer that it can reach. The others can therefore find it again, as long as they
  have not moved too. It keeps announcing the address after the log records it, because a lagging node may not have that
  entry.
- The leader writes a member list with the addresses of all nodes, and with unchanged voters, incarnations and
  membership states. Every node then has the addresses after a restart, and passes them on to clients and workers.
- A cluster whose log has no addresses uses ``cluster.peers``. Configuration files may legitimately differ, for example
  if a machine has two names. A node therefore announces nothing unless its own address has changed, which it detects by
  saving the address in its data directory. A node with a new data directory may be on another machine, so it always
  announces its address.
"""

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
"""The saved address of a node that started with an empty data directory."""
ANNOUNCE_INTERVAL_MS: Final = 3_000
"""How often the address is announced again. A peer that was still starting may have missed it."""


class AddressAnnouncer:
    """Announces this node's address and handles the announcements of other nodes.

    Raises:
        StorageFailed: The address file cannot be read or written.
    """

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._address_book = context.router.address_book
        self._next_announce_ms = 0
        own_entry = self._address_book.own_entry
        self._encoded_own_address = b"" if own_entry is None else cbor.dumps([own_entry.peer, own_entry.client])
        # A difference from the saved address means that the node has moved.
        self._saved_address = UNKNOWN_ADDRESS if own_entry is None else self._load_saved_address()

    def announce_to(self, peer: str) -> None:
        """Send this node's addresses to a reachable peer, if the peer might have outdated ones.

        There are two such cases. This node's addresses may have changed without being in the Raft log yet. Or they are
        in the log, and a lagging peer may lack that entry. In all other cases, peers take the addresses from their own
        configuration.
        """
        if self._is_own_change_unlogged or self._is_in_log:
            peer_and_client_address = cbor.loads(self._encoded_own_address)
            message = notices.encode(Notice.ADDRESS, {"listens": peer_and_client_address})
            self._context.send(peer, CHANNEL_STATUS, message)

    def on_notice(self, peer: str, message: bytes) -> None:
        """Record the addresses that the node ``peer`` has announced. Raise ProtocolError if the notice is malformed."""
        entry = parse_address_notice(peer, message)
        if self._address_book.update_address(entry):
            self._context.log.warning("peer address changed", peer=peer, address=entry.peer)

    def run_once(self) -> None:
        """Announce this node's address when that is due. On the leader, record address changes in the log."""
        context = self._context
        if context.clock.monotonic_ms() >= self._next_announce_ms:
            self._next_announce_ms = context.clock.monotonic_ms() + ANNOUNCE_INTERVAL_MS
            for peer in sorted(context.router.reachable):
                self.announce_to(peer)
        # The saved address is unknown if this node started with an empty data directory, which is not a move.
        has_this_node_moved = self._is_own_change_unlogged and self._saved_address != UNKNOWN_ADDRESS
        needs_logging = self._address_book.has_unlogged_change or has_this_node_moved
        if context.router.is_serving and needs_logging:
            with suppress(TqError):  # Another membership change is in progress.
                addresses = {entry.id: (entry.peer, entry.client) for entry in self._address_book.nodes}
                _, index = context.node.update_addresses(addresses)
                context.log.warning("recording node addresses in the Raft log", index=index)
                context.wake()

    @property
    def _is_in_log(self) -> bool:
        """Whether the log records an address for this node, even an outdated one."""
        return self._address_book.own_entry is not None and bool(
            self._address_book.logged_addresses(self._address_book.own_entry.id)
        )

    @property
    def _is_own_change_unlogged(self) -> bool:
        return self._encoded_own_address != self._saved_address and not self._is_in_log

    def _load_saved_address(self) -> bytes:
        """Return this node's address as saved in its data directory, which shows whether the address has changed since.

        If the file is missing, it is created. A node that was already a member lacks the file only because an older
        version created its directory, so it saves its current address. A new node may be replacing one on another
        machine, so it must announce its address. It saves ``UNKNOWN_ADDRESS``, which differs from every real address.
        """
        disk, is_new = self._context.disk, not self._context.node.membership.voters
        try:
            saved = checksummed_file.read(disk, FILE_NAME)
            if saved is None:
                saved = UNKNOWN_ADDRESS if is_new else self._encoded_own_address
                checksummed_file.replace(disk, FILE_NAME, saved)
        except OSError as error:
            raise StorageFailed(
                f'cannot access the file "{FILE_NAME}" in the data directory: {error.strerror or error}'
            ) from error
        return saved


def parse_address_notice(peer: str, message: bytes) -> PeerEntry:
    """Return the addresses that a node has announced. Raise ProtocolError if the notice is malformed."""
    try:
        match notices.decode(message):
            case {"listens": [str(peer_address), str(client_address), *_]}:
                return PeerEntry(peer, peer_address, client_address)
    except ValueError as error:
        raise ProtocolError(f"node {peer} announced an invalid address: {error}") from error
    raise ProtocolError(f"node {peer} sent an address notice without an address")
