"""The log of a stopped node, from which a salvage recovers the entries that its store lacks."""

import pytest

from tests.unit.raft.rig import content, fill, open_test_journal, segment_paths
from tq.raft.offline_reader import OfflineLogReader
from tq.sim.disk import SimDisk


@pytest.mark.parametrize(
    ("lost_segment", "above", "indexes", "is_intact"),
    [(None, 4, range(5, 20), True), (0, 7, range(8, 20), True), (0, 6, [], True), (1, 4, range(5, 8), False)],
)
def test_entries_are_never_read_across_a_gap(lost_segment, above, indexes, is_intact):
    disk = SimDisk()
    fill(open_test_journal(disk), 18)  # The segments hold the entries 2 to 7, 8 to 13 and 14 to 19.
    disk.crash()
    if lost_segment is not None:
        disk.remove(segment_paths(disk)[lost_segment])
    reader = OfflineLogReader(disk)
    assert list(reader.read_entries(above)) == [(index, content(index)) for index in indexes]
    assert reader.is_intact == is_intact
