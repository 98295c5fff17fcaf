"""Tests that the installed PySyncObj is the audited version, and that the adapter meets its expectations."""

import hashlib
import pickle
from importlib.metadata import version
from pathlib import Path

import pysyncobj.syncobj
import pytest
from pysyncobj import SyncObj
from pysyncobj.node import Node as Member

from tests.unit.raft.rig import content, fill, open_leader, open_test_journal
from tq.errors import InternalError, StorageFailed
from tq.raft import pysyncobj_adapter
from tq.raft.pysyncobj_adapter import NO_OP, Role, StoredEntry, SyncObjAdapter, SyncObjLog
from tq.sim.disk import SimDisk

SYNCOBJ_SHA256 = "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4"


def core_on(journal, now_s: float = 0.0) -> SyncObjAdapter:
    return SyncObjAdapter("n1", [], journal, now_s=now_s, fallback_s=1.2)


def test_library_version_is_pinned():
    assert version("pysyncobj") == pysyncobj.syncobj.VERSION == pysyncobj_adapter.VERSION


def test_library_source_is_unmodified():
    path = Path(pysyncobj.syncobj.__file__)
    assert hashlib.sha256(path.read_bytes()).hexdigest() == SYNCOBJ_SHA256


def test_syncobj_is_not_subclassed_or_patched():
    """There is no subclass, no replaced method and no module attribute left modified."""
    names = dict(vars(pysyncobj.syncobj))
    methods = dict(vars(SyncObj))
    node = open_leader(SimDisk())
    node.propose(b"x")
    node.turn()
    syncobj = node._syncobj._syncobj
    assert type(syncobj) is SyncObj
    assert {name for name, value in vars(syncobj).items() if callable(value)} <= {"_SyncObj__nodeClass"}
    assert dict(vars(SyncObj)) == methods
    assert dict(vars(pysyncobj.syncobj)) == names
    for name, function in methods.items():
        if callable(function) and hasattr(function, "__code__"):
            assert function.__code__.co_filename == pysyncobj.syncobj.__file__, name


def test_other_version_is_rejected(monkeypatch):
    monkeypatch.setattr(pysyncobj.syncobj, "VERSION", "0.3.18")
    with pytest.raises(ImportError, match=r"0\.3\.17.*0\.3\.18"):
        pysyncobj_adapter._check_library()


@pytest.mark.parametrize("name", ["createJournal", "createPoller", "monotonicTime"])
def test_missing_attribute_is_rejected(monkeypatch, name):
    monkeypatch.delattr(pysyncobj.syncobj, name)
    with pytest.raises(ImportError, match="modified"):
        pysyncobj_adapter._check_library()


def test_clock_is_replaced_only_during_calls():
    library_clock = pysyncobj.syncobj.monotonicTime
    journal = open_test_journal(SimDisk())
    core = core_on(journal, now_s=0.0)
    core.campaign(0.0)
    assert core.role == Role.LEADER
    assert pysyncobj.syncobj.monotonicTime is library_clock
    journal.sync()
    journal._segments[-1].file.close()
    core.tick(5.0)
    assert core._clock() == 6.0
    core.change_voters(NO_OP + b"x", add="n2", remove=None)
    journal.close()
    with pytest.raises(StorageFailed):
        core.tick(6.0)
    assert pysyncobj.syncobj.monotonicTime is library_clock


def test_library_timers_never_fire():
    journal = open_test_journal(SimDisk())
    core = core_on(journal)
    for now_s in range(0, 10_000_000, 1_000_000):
        core.tick(float(now_s))
    assert core.role == Role.FOLLOWER
    assert journal.term == 0


def test_library_counts_unsynced_entries():
    """SyncObj on its own commits entries that are only in memory (lines 658-660), which is why the guard exists."""
    journal = open_test_journal(SimDisk())
    core = core_on(journal)
    core.campaign(0.0)
    journal.append(NO_OP + b"x", 3, core.term)
    core.tick(0.1)
    assert core.commit_index == 3
    assert journal.durable_index == 1


def test_a_leader_does_not_campaign():
    core = core_on(open_test_journal(SimDisk()))
    core.campaign(0.0)
    with pytest.raises(InternalError, match="already the leader"):
        core.campaign(0.1)


def test_muted_tick_sends_nothing_and_next_tick_sends():
    sent: list[tuple[str, int]] = []

    def on_append(peer: str, prev_index: int, _prev_term: int, count: int) -> bool:
        sent.append((peer, prev_index + count))
        return True

    journal = open_test_journal(SimDisk())
    core = SyncObjAdapter("n1", ["n2"], journal, now_s=0.0, fallback_s=1.2, on_append=on_append)
    core.campaign(0.0)
    core.feed_vote("n2", 0.1)
    sent.clear()
    for number in range(3):
        journal.append(NO_OP + b"x", 3 + number, core.term)
        core.tick(0.2 + number, should_send=False)
        assert (journal.last_index, sent) == (3 + number, [])
        core.tick(0.2 + number)
        assert sent == [("n2", 3 + number)]
        core.feed_ack("n2", 3 + number, 0.3 + number)
        sent.clear()


def test_equal_members_are_interchangeable():
    """SyncObj pickles a member when it is added."""
    member = pysyncobj_adapter.SyncObjNode("n2")
    again = pickle.loads(pickle.dumps(member))
    assert again is not member
    assert {member} == {again} == {Member("n2")}
    assert pysyncobj_adapter.SyncObjNode("n3") not in {member}


# ---- SyncObj's view of the log ---------------------------------------------------------------------------


@pytest.fixture
def journal():
    journal = open_test_journal(SimDisk(), tail_bytes=120)
    fill(journal, 30, term=3)
    journal.compact(20)
    return journal


def test_the_log_begins_with_the_base_entry(journal):
    log = SyncObjLog(journal)
    base = journal.base_index
    assert base > 10
    assert len(log) == 31 - base + 1
    assert tuple(log[0][part] for part in range(3)) == (NO_OP, base, 3)
    assert log[-1] == (NO_OP + content(31), 31, 3)
    assert isinstance(log[1], StoredEntry)
    payload, index, term = (log[1][part] for part in range(3))
    assert (len(payload), payload[:1], index, term) == (len(content(base + 1)) + 1, NO_OP, base + 1, 3)
    with pytest.raises(InternalError, match="type byte"):
        payload[1:]


def test_log_slices_are_correct_views(journal):
    log = SyncObjLog(journal)
    base = journal.base_index
    tail = log[3:]
    assert len(tail) == len(log) - 3
    assert [entry[1] for entry in tail] == list(range(base + 3, 32))
    assert [entry[1] for entry in tail[:2]] == [base + 3, base + 4]
    assert tail[-1][1] == 31
    assert not log[1000:]
    assert not log[5:5]
    with pytest.raises(IndexError):
        tail[len(tail)]


def test_forbidden_log_operations_are_rejected(journal):
    log = SyncObjLog(journal)
    for forbidden in (log.clear, lambda: log.deleteEntriesFrom(3), lambda: log.deleteEntriesTo(3)):
        with pytest.raises(InternalError):
            forbidden()
    for payload in (b"\x00pickle", b"\x02pickle", b"\x03pickle", b""):
        with pytest.raises(InternalError):
            log.add(payload, 32, 3)
    assert journal.last_index == 31


def test_term_vote_and_commit_go_to_the_journal(journal):
    log = SyncObjLog(journal)
    log.setCurrentTerm(8, "n3")
    log.setRaftCommitIndex(25)
    assert (log.getCurrentTerm(), log.getVotedForNodeId(), log.getRaftCommitIndex()) == (8, "n3", 25)
    assert (journal.term, journal.vote, journal.commit_index) == (8, "n3", 25)
