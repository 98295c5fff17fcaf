"""Files of the journal: their names, how one comes to be, and what is said of a damaged one."""

from __future__ import annotations

from array import array

from tq import limits
from tq.raft.log.records import HEADER_BYTES, SALT_BYTES, SegmentHeader
from tq.system import Disk, File, Random

DIRECTORY = "raft"
SEGMENT_SUFFIX = ".seg"
TEMPORARY_SUFFIX = ".tmp"


class Segment:
    """One file of entries ``base_index + 1 ..`` and where each begins."""

    __slots__ = ("end", "file", "header", "offsets", "path")

    def __init__(self, path: str, file: File, header: SegmentHeader, offsets: array[int], end: int) -> None:
        self.path = path
        self.file = file
        self.header = header
        self.offsets = offsets
        self.end = end

    @property
    def last_index(self) -> int:
        return self.header.base_index + len(self.offsets)

    def span(self, index: int) -> tuple[int, int]:
        """Where the record of ``index`` begins and ends."""
        position = index - self.header.base_index - 1
        end = self.offsets[position + 1] if position + 1 < len(self.offsets) else self.end
        return self.offsets[position], end


def create_segment(disk: Disk, path: str, header: bytes) -> File:
    temporary = path + TEMPORARY_SUFFIX
    file = disk.open(temporary, create=True)
    file.append(header)
    file.sync()
    disk.rename(temporary, path)
    disk.sync_directory(DIRECTORY)
    return file


def new_segment(disk: Disk, random: Random, base_index: int, base_term: int) -> Segment:
    """An empty one, durable."""
    header = SegmentHeader(base_index, base_term, random.bytes(SALT_BYTES))
    path = segment_path(base_index)
    return Segment(path, create_segment(disk, path, header.encode()), header, array("I"), HEADER_BYTES)


def remove_segments(disk: Disk, segments: list[Segment]) -> None:
    """From the last to the first, so that what a crash leaves has no gap."""
    for segment in reversed(segments):
        segment.file.close()
        disk.remove(segment.path)
        disk.sync_directory(DIRECTORY)


def resync_segment(disk: Disk, segment: Segment, durable_index: int) -> None:
    """Make all of a segment durable that is good, and cut the rest.

    What stands behind ``durable_index`` may be in the page cache alone, for good if its sync
    failed. So it is written once more, over itself: that takes no room, and a power loss in between
    leaves each byte as it is to be, or as it was.
    """
    file = segment.file
    if file.size() > segment.end:
        file.truncate(segment.end)
    at = segment.end if durable_index >= segment.last_index else segment.span(durable_index + 1)[0]
    while at < segment.end:
        part = file.read(at, min(limits.MIB, segment.end - at))
        file.write(at, part)
        at += len(part)
    file.sync()
    disk.sync_directory(DIRECTORY)


def segment_path(base_index: int) -> str:
    return f"{DIRECTORY}/{base_index:020d}{SEGMENT_SUFFIX}"
