"""Chooses a bit to flip in the checksummed files of a stopped node."""

from __future__ import annotations

from contextlib import closing

from tq.raft.log import term_store, voter_lists
from tq.raft.log.segments import DIRECTORY, list_segments
from tq.raft.membership import bootstrap, rollback_detection
from tq.system import Disk, Random

SMALL_FILES = (
    *(f"{DIRECTORY}/{name}" for name in term_store.FILE_NAMES),
    voter_lists.PATH,
    bootstrap.FILE_NAME,
    rollback_detection.FILE_NAME,
)
NEWEST_BYTES = 300


def choose_bit(disk: Disk, random: Random) -> tuple[str, int, int]:
    """Return the path, byte offset and number of a random bit. The disk must have a journal segment.

    Half of the bits are in the newest records, where corruption is hardest to tell from an interrupted write. The flip
    never turns a byte into zero, which can be exactly what an interrupted write leaves.
    """
    segments = list_segments(disk)
    is_newest = random.below(2) == 0
    paths = segments[-1:] if is_newest else [*segments, *filter(disk.exists, SMALL_FILES)]
    path = paths[random.below(len(paths))]
    with closing(disk.open(path)) as file:
        data = file.read(0, file.size()).rstrip(b"\0")
    offset = len(data) - 1 - random.below(min(len(data), NEWEST_BYTES) if is_newest else len(data))
    bits = [bit for bit in range(8) if data[offset] != 1 << bit]
    return path, offset, bits[random.below(len(bits))]
