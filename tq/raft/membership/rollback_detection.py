"""Detects that a peer is running on an older copy of its data directory.

An older copy has forgotten votes and acknowledgements, like an empty directory, but it has the correct incarnation. A
node therefore generates a random *rollback token* at each start, and periodically while it runs. It stores its recent
tokens and sends them to its peers, which store them too. A directory that continued normally has the last token that a
peer saw, at the same sequence number. An older copy has no token at that number, or a different one. The file and the
wire format call the tokens "marks".

- A token is durable before it is sent. The tokens with which a peer connects are durable before any other message from
  that peer is processed. Its later *renewals* are stored in the background, so that they do not delay heartbeats.
- A peer that presents an earlier but genuine token is rejected, and that token is not held against it. It may be a VM
  that was rolled back with its memory, or only a delayed message from an earlier process. The current directory has the
  same token and is still accepted.
- Any other rejected copy stays rejected however often it restarts, because its own token is stored as well.
- Nodes of the first release send no tokens and are not checked. They cannot read a changed ``identity`` file, so the
  tokens have their own file, which allows a downgrade.

A plain counter was rejected, because a copy that is restarted often enough would overtake it.
"""

from collections.abc import Callable
from threading import Lock
from typing import Any, Final

import attrs

from tq.errors import DataDamaged, StorageFailed
from tq.model import cbor
from tq.raft.log import checksummed_file
from tq.raft.log.damage_messages import REPAIR_ADVICE, describe_outdated_copy
from tq.raft.transport.rollback_tokens import TOKEN_BYTES, TOKENS_MAX, RollbackTokens
from tq.system import Disk, Random

FILE_NAME: Final = "marks"
MAGIC: Final = b"tqMK"
FORMAT: Final = 1


@attrs.frozen
class PeerTokens:
    """The stored tokens of one peer.

    Attributes:
        tokens: those of the peer's current directory.
        rejected_number, rejected_token: the newest token of a rejected copy, or 0 and empty if there was none. The
            token is also empty if it was one of ``tokens``, so that it cannot cause the current directory to be
            rejected.
    """

    incarnation: bytes
    tokens: RollbackTokens
    rejected_number: int = 0
    rejected_token: bytes = b""


class RollbackDetector:
    """The random tokens that each node stores over time, which reveal a peer that runs on an older copy of its data.

    Creating the detector generates a new token for this node. ``generate_token`` and ``save`` may run on any thread.

    Attributes:
        request_save: Called after a peer's renewal. It defaults to ``save``, and a driver may postpone that call.

    Raises:
        DataDamaged, StorageFailed: the token file is corrupt or inaccessible.
    """

    def __init__(self, disk: Disk, random: Random) -> None:
        self._disk = disk
        self._random = random
        self._file_lock = Lock()
        self.request_save: Callable[[], None] = self.save
        self.own_tokens, self._peers = load_tokens(disk) or (RollbackTokens(0, ()), {})
        self.generate_token()

    def generate_token(self) -> None:
        """Generate a new random token, and durably store it with the most recent earlier ones.

        The caller sends the tokens to the peers.
        """
        token = self._random.bytes(TOKEN_BYTES)
        with self._file_lock:
            tokens = RollbackTokens(self.own_tokens.number + 1, (token, *self.own_tokens.recent)[:TOKENS_MAX])
            self._write(tokens)
            self.own_tokens = tokens

    def save(self) -> None:
        """Durably store the current tokens. Raises StorageFailed."""
        with self._file_lock:
            self._write(self.own_tokens)

    def validate_peer(
        self, node_id: str, incarnation: bytes, tokens: RollbackTokens, *, is_renewal: bool = False
    ) -> str | None:
        """Return a reason to reject the peer if it runs on an older copy of its data directory, or else None.

        The directory is an older copy if it has not reached the number of the last token that was recorded for the
        peer, or has a different token at that number. A peer with a new directory id (``incarnation``) is accepted
        without a comparison. The tokens of an accepted peer are recorded.
        """
        peer = self._peers.get(node_id)
        if peer is None or peer.incarnation != incarnation:
            self._record(node_id, PeerTokens(incarnation, tokens))
            return None
        # `recent` lists tokens newest first, and `number` is the number of the newest. `at(n)` is token number n, or
        # None.
        newest, stored = tokens.recent[0], peer.tokens
        is_older = tokens.number < stored.number or tokens.at(stored.number) not in (None, stored.recent[0])
        # The second condition recognizes a copy that was rejected before, by the token that was remembered then.
        if is_older or (peer.rejected_number and tokens.at(peer.rejected_number) == peer.rejected_token):
            # The copy could generate so many tokens that the recorded number drops out of the ones it sends, and would
            # then pass. Remember its newest token, to recognize it later. If the real directory has that token too,
            # remember only the number, because the real directory must not be rejected.
            if stored.at(tokens.number) != newest:
                self._record(node_id, attrs.evolve(peer, rejected_number=tokens.number, rejected_token=newest))
            elif not peer.rejected_number:
                self._record(node_id, attrs.evolve(peer, rejected_number=tokens.number))
            return describe_outdated_copy(node_id)
        if is_renewal:
            self._peers[node_id] = PeerTokens(incarnation, tokens)
            self.request_save()
        else:
            self._record(node_id, PeerTokens(incarnation, tokens))
        return None

    def _record(self, node_id: str, peer: PeerTokens) -> None:
        if self._peers.get(node_id) != peer:
            self._peers[node_id] = peer
            self.save()

    def _write(self, own_tokens: RollbackTokens) -> None:
        """Durably store this node's random tokens, and the latest ones seen from each peer. Raises StorageFailed."""
        peers = {node_id: list(attrs.astuple(peer)) for node_id, peer in self._peers.copy().items()}
        body = cbor.dumps([FORMAT, own_tokens.number, list(own_tokens.recent), peers])
        try:
            checksummed_file.replace(self._disk, FILE_NAME, checksummed_file.add_checksum(MAGIC, body))
        except OSError as error:
            raise StorageFailed(
                f"cannot access the file {FILE_NAME} in the data directory: {error.strerror or error}"
            ) from error


def load_tokens(disk: Disk) -> tuple[RollbackTokens, dict[str, PeerTokens]] | None:
    """Return this node's rollback tokens and those recorded for its peers, or None if the file does not exist."""
    try:
        data = checksummed_file.read(disk, FILE_NAME)
    except OSError as error:
        raise StorageFailed(
            f"cannot access the file {FILE_NAME} in the data directory: {error.strerror or error}"
        ) from error
    if data is None:
        return None
    try:
        fields: Any = cbor.loads(checksummed_file.verify_checksum(MAGIC, data))
    except ValueError as error:
        raise DataDamaged(
            f"cannot read the file {FILE_NAME} in the data directory: {error}. {REPAIR_ADVICE}"
        ) from error
    if fields[0] != FORMAT:
        raise DataDamaged(
            f"the file {FILE_NAME} in the data directory has format {fields[0]}, but this version supports only "
            f"format {FORMAT}. Upgrade tq on this node"
        )
    _format, own_newest_number, own_tokens, peers = fields
    return RollbackTokens(own_newest_number, tuple(own_tokens)), {
        node_id: PeerTokens(incarnation, RollbackTokens(newest_number, tuple(tokens)), *rejected)
        for node_id, (incarnation, (newest_number, tokens), *rejected) in peers.items()
    }
