"""``SyncedEntries`` reports exactly the entries that would survive a power loss."""

from tests.unit.raft.rig import content, open_test_journal
from tq.raft.commit_queue import Entry
from tq.raft.log.journal import Journal
from tq.sim.disk import SimDisk
from tq.sim.host import SyncedEntries


def write(journal: Journal, count: int, term: int = 1) -> None:
    for index in range(journal.last_index + 1, journal.last_index + 1 + count):
        journal.append(b"\x01" + content(index), index, term)


def held(synced: SyncedEntries, journal: Journal) -> list[tuple[int, int]]:
    return [
        (index, term)
        for index in range(2, journal.last_index + 10)
        for term in range(1, 9)
        if synced.has(Entry(index, term, b""))
    ]


def test_written_entries_are_not_synced():
    journal, synced = open_test_journal(SimDisk()), SyncedEntries()
    journal.set_term(1, None)
    write(journal, 3)
    synced.update(journal)
    assert held(synced, journal) == []
    journal.sync()
    synced.update(journal)
    assert held(synced, journal) == [(2, 1), (3, 1), (4, 1)]


def test_truncated_entries_are_replaced():
    journal, synced = open_test_journal(SimDisk()), SyncedEntries()
    journal.set_term(1, None)
    write(journal, 4)
    journal.sync()
    synced.update(journal)
    journal.set_term(3, None)
    journal.truncate_from(4)
    synced.update(journal)
    assert held(synced, journal) == [(2, 1), (3, 1)]
    write(journal, 3, term=3)
    synced.update(journal)
    assert held(synced, journal) == [(2, 1), (3, 1)]
    journal.sync()
    synced.update(journal)
    assert held(synced, journal) == [(2, 1), (3, 1), (4, 3), (5, 3), (6, 3)]


def test_truncation_between_updates_is_detected():
    journal, synced = open_test_journal(SimDisk()), SyncedEntries()
    journal.set_term(1, None)
    write(journal, 4)
    journal.sync()
    synced.update(journal)
    journal.set_term(2, None)
    journal.truncate_from(3)
    write(journal, 5, term=2)
    journal.sync()
    synced.update(journal)
    assert held(synced, journal) == [(2, 1), *[(index, 2) for index in range(3, 8)]]
