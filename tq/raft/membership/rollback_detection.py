"""Whether a data directory is the latest of its node, or an older copy that somebody has put back.

Theory. An older copy has forgotten votes and acknowledgements, as an empty directory has, and cannot be told from the
right one by its incarnation. So a directory draws a *mark* each time that a broker starts on it, and now and then while
one runs. It keeps the last ones and tells them to the other nodes, which remember them. A directory that goes on from
there has the newest of them in its place; an older copy has none there, or another one that it has drawn since.

Rules
- A mark is on the disk before it is told, and what was heard is on the disk before anything else of that node counts.
- Who tells the newest mark of an earlier time is refused, and no more: it may be a machine that was
  rolled back with its memory, or word of an earlier life of the process, late. The directory that has
  gone on since has that mark, too, and is heard.
- Any other copy that was refused stays so, however often it is started: its own marks are remembered, too.
- Nodes of the first release tell no marks, and are not judged. They cannot read another ``identity``, and a cluster may
  go back to them, so marks have a file of their own.

Rejected: a number alone (a copy that is started often enough overtakes it).
"""

from __future__ import annotations

from typing import Any, Final

import attrs

from tq.errors import DataDamaged, StorageFailed
from tq.model import cbor
from tq.raft.log import checksummed_file
from tq.raft.log.damage_messages import REBUILD_COMMAND, describe_outdated_copy
from tq.raft.transport.rollback_tokens import TOKEN_BYTES, TOKENS_MAX, RollbackTokens
from tq.system import Disk, Random

FILE_NAME: Final = "marks"
MAGIC: Final = b"tqMK"
FORMAT: Final = 1


@attrs.frozen
class PeerTokens:
    """Of another node: the marks of the directory that counts, and the newest of a copy that was refused, if there was
    one. Empty: it was a mark of ``marks``, which is held against nobody."""

    incarnation: bytes
    tokens: RollbackTokens
    rejected_number: int = 0
    rejected_token: bytes = b""


class RollbackDetector:
    """Of one directory, and a mark is drawn for it at once. Raises DataDamaged, StorageFailed."""

    def __init__(self, disk: Disk, random: Random) -> None:
        self._disk = disk
        self._random = random
        self.own_tokens, self._peers = _read(disk) or (RollbackTokens(0, ()), {})
        self.generate_token()

    def generate_token(self) -> None:
        """Another mark for this directory; tell it to the others."""
        mark = self._random.bytes(TOKEN_BYTES)
        self.own_tokens = RollbackTokens(self.own_tokens.number + 1, (mark, *self.own_tokens.recent)[:TOKENS_MAX])
        self._write()

    def validate_peer(self, node_id: str, incarnation: bytes, marks: RollbackTokens) -> str | None:
        """Why that directory is not the latest of its node, or None."""
        seen = self._peers.get(node_id)
        if seen is None or seen.incarnation != incarnation:
            self._record(node_id, PeerTokens(incarnation, marks))
            return None
        newest, known = marks.recent[0], seen.tokens
        is_older = marks.number < known.number or marks.at(known.number) not in (None, known.recent[0])
        if is_older or (seen.rejected_number and marks.at(seen.rejected_number) == seen.rejected_token):
            if known.at(marks.number) != newest:
                self._record(node_id, attrs.evolve(seen, rejected_number=marks.number, rejected_token=newest))
            elif not seen.rejected_number:
                self._record(node_id, attrs.evolve(seen, rejected_number=marks.number))
            return describe_outdated_copy(node_id)
        self._record(node_id, PeerTokens(incarnation, marks))
        return None

    def _record(self, node_id: str, seen: PeerTokens) -> None:
        if self._peers.get(node_id) != seen:
            self._peers[node_id] = seen
            self._write()

    def _write(self) -> None:
        seen = {node_id: list(attrs.astuple(seen)) for node_id, seen in self._peers.items()}
        body = cbor.dumps([FORMAT, self.own_tokens.number, list(self.own_tokens.recent), seen])
        try:
            checksummed_file.replace(self._disk, FILE_NAME, checksummed_file.add_checksum(MAGIC, body))
        except OSError as error:
            raise StorageFailed(
                f"cannot access the file {FILE_NAME} in the data directory: {error.strerror or error}"
            ) from error


def _read(disk: Disk) -> tuple[RollbackTokens, dict[str, PeerTokens]] | None:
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
            f"cannot read the file {FILE_NAME} in the data directory: {error}. Check the disk and run {REBUILD_COMMAND}"
        ) from error
    if fields[0] != FORMAT:
        raise DataDamaged(
            f"the file {FILE_NAME} in the data directory has format {fields[0]}, but this version supports only "
            f"format {FORMAT}. Upgrade tq on this node"
        )
    _format, number, drawn, seen = fields
    return RollbackTokens(number, tuple(drawn)), {
        node_id: PeerTokens(incarnation, RollbackTokens(told, tuple(marks)), *refused)
        for node_id, (incarnation, (told, marks), *refused) in seen.items()
    }
