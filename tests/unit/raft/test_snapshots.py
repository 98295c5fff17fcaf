"""Tests for sending, receiving and atomically installing snapshots."""

import errno
import re

import attrs
import pytest

from tests.support.snapshot_files import read_pending_snapshot
from tests.unit.broker.snapshot_rig import HeldRunner
from tests.unit.raft.rig import open_node
from tests.unit.raft.scripted_peers import ScriptedPeers, ack, append, reject
from tq import limits
from tq.errors import DataDamaged, InternalError
from tq.raft import snapshot_incoming
from tq.raft.log.recovery import open_journal
from tq.raft.log.voter_lists import MembershipList, pack
from tq.raft.messages import Append, ContinuedPart, Reject, SnapshotAck, SnapshotPart, Stale, encode
from tq.raft.pysyncobj_adapter import Role
from tq.raft.snapshot_incoming import IncomingSnapshot
from tq.raft.snapshots import DIRECTORY, SnapshotId, new_digest
from tq.sim.delayed_sync import DelayedSync
from tq.sim.disk import PowerLoss, SimDisk, SimFile
from tq.sim.random import SeededRandom

PART_FIELDS = [field.name for field in attrs.fields(SnapshotPart)]
DATA = bytes(range(256)) * 20


def id_of(data: bytes = DATA, index: int = 50, term: int = 3) -> SnapshotId:
    digest = new_digest()
    digest.update(data)
    return SnapshotId(index, term, len(data), digest.digest())


def part(offset: int, data: bytes, snapshot: SnapshotId, *, term: int = 5) -> SnapshotPart:
    return SnapshotPart(term, 0, snapshot.index, snapshot.term, snapshot.size, snapshot.digest, b"", offset, data)


class Bytes:
    def __init__(self, data: bytes, index: int, term: int) -> None:
        self.data = data
        self.id = id_of(data, index, term)

    def read(self, receiver: object, offset: int, count: int) -> bytes | None:
        return self.data[offset : offset + count]

    def keep(self, receiver: object) -> None:
        pass


def finish(incoming: IncomingSnapshot) -> bool:
    is_received = incoming.is_received
    if is_received:
        incoming.publish()
    return is_received


# ---- storing an incoming snapshot -------------------------------------------------------------------------


@pytest.fixture
def disk() -> SimDisk:
    return SimDisk()


def test_file_name_encodes_metadata():
    assert SnapshotId.from_name(id_of().name) == id_of()


def test_chunks_are_accepted_in_order_and_once(disk):
    incoming = IncomingSnapshot(disk)
    assert incoming.write_part(id_of(), 0, b"") == 0
    assert incoming.write_part(id_of(), 0, DATA[:100]) == 100
    assert incoming.write_part(id_of(), 0, DATA[:100]) == 100
    assert incoming.write_part(id_of(), 300, DATA[300:400]) == 100
    assert incoming.write_part(id_of(), 100, DATA[100:] + b"more") == 100
    assert incoming.write_part(id_of(), 100, DATA[100:]) == len(DATA)
    assert finish(incoming)
    assert incoming.complete_id == id_of()
    assert read_pending_snapshot(disk) == DATA


@pytest.fixture
def small_parts(monkeypatch):
    monkeypatch.setattr(limits, "SNAPSHOT_SYNC_BYTES", 300)
    monkeypatch.setattr(limits, "SNAPSHOT_PART_BYTES", 100)


@pytest.mark.parametrize("seed", range(20))
def test_transfer_resumes_after_power_loss(disk, small_parts, seed):
    incoming = IncomingSnapshot(disk)
    for offset in range(0, 2000, 100):
        assert incoming.write_part(id_of(), offset, DATA[offset : offset + 100]) == offset + 100
    disk.power_loss(SeededRandom(seed))
    incoming = IncomingSnapshot(disk)
    offset = incoming.write_part(id_of(), 0, b"")
    assert 1400 <= offset <= 1800
    incoming.write_part(id_of(), offset, DATA[offset:])
    assert finish(incoming)


def with_trailer(index: int = 50, term: int = 3) -> tuple[SnapshotId, bytes]:
    return SnapshotId(index, term, len(DATA) + 32, b"t" * 16), DATA + id_of().digest


@pytest.mark.parametrize("cut", [1, 31, 32, 33])
@pytest.mark.parametrize("is_intact", [False, True])
def test_trailer_is_verified_and_leaves_the_same_file_as_a_leading_digest(disk, cut, is_intact):
    snapshot, stream = with_trailer()
    incoming = IncomingSnapshot(disk)
    incoming.write_part(snapshot, 0, stream[:-cut])
    incoming.write_part(snapshot, len(stream) - cut, stream[-cut:] if is_intact else bytes(cut))
    assert finish(incoming) is is_intact
    assert (incoming.complete_id, read_pending_snapshot(disk)) == ((id_of(), DATA) if is_intact else (None, None))


def test_chunks_share_a_sync(disk, small_parts, monkeypatch):
    syncs = []
    sync = SimFile.sync
    monkeypatch.setattr(SimFile, "sync", lambda file: (syncs.append(file.size()), sync(file)))
    incoming = IncomingSnapshot(disk)
    for offset in range(0, len(DATA), 100):
        incoming.write_part(id_of(), offset, DATA[offset : offset + 100])
    assert syncs == [*range(300, len(DATA), 300), len(DATA)]


def test_snapshot_is_rejected_until_there_is_space(disk):
    """A snapshot needs its own size, and a tenth more for the log."""
    incoming = IncomingSnapshot(disk)
    assert incoming.write_part(id_of(), 0, DATA[:1000]) == 1000
    assert (incoming.rejection, incoming.progress) == (None, (1000, len(DATA)))
    disk.fill_after(len(DATA) + 512 - 1001)
    written = disk.steps
    assert incoming.write_part(id_of(), 1000, DATA[1000:2000]) == 1000
    assert disk.steps == written
    assert re.findall(r"\d+", str(incoming.rejection)) == ["5120", "4632", "4631"]
    disk.fill_after(len(DATA) + 512 - 1000)
    assert incoming.write_part(id_of(), 1000, DATA[1000:]) == len(DATA)
    assert incoming.rejection is None
    assert finish(incoming)


@pytest.mark.parametrize("call", ["write", "sync"])
def test_full_disk_discards_partial_file(disk, monkeypatch, call):
    """After a failed sync, the file's content is unknown."""
    incoming = IncomingSnapshot(disk)
    incoming.write_part(id_of(), 0, DATA[:1000])
    with monkeypatch.context() as patch:
        if call == "write":
            patch.setattr(disk, "take_bytes", lambda count: count // 2)
        else:
            full = OSError(errno.ENOSPC, "no space left on device")
            patch.setattr(SimFile, "sync", lambda _self: (_ for _ in ()).throw(full))
        assert incoming.write_part(id_of(), 1000, DATA[1000:]) == 0
    assert "disk filled up" in str(incoming.rejection)
    assert (disk.list(DIRECTORY), incoming.progress) == ([], None)
    assert incoming.write_part(id_of(), 0, DATA) == len(DATA)
    assert finish(incoming)


def test_other_disk_errors_are_fatal(disk):
    incoming = IncomingSnapshot(disk)
    incoming.write_part(id_of(), 0, DATA[:1000])
    disk.fail_sync()
    with pytest.raises(OSError, match="input/output"):
        incoming.write_part(id_of(), 1000, DATA[1000:])


def test_new_snapshot_replaces_partial_one(disk):
    incoming = IncomingSnapshot(disk)
    incoming.write_part(id_of(), 0, DATA[:1000])
    assert incoming.write_part(id_of(b"x" * 50, 60), 0, b"") == 0
    assert len(disk.list(DIRECTORY)) == 1


def test_corrupt_snapshot_is_discarded(disk, small_parts):
    """Installing it would replace the node's state with corrupt data."""
    incoming = IncomingSnapshot(disk)
    incoming.write_part(id_of(), 0, DATA[:1000])
    incoming.close()
    disk.flip_bit(f"{DIRECTORY}/{disk.list(DIRECTORY)[0]}", 17)
    assert incoming.write_part(id_of(), 0, b"") == 600
    incoming.write_part(id_of(), 600, DATA[600:])
    assert not finish(incoming)
    assert (incoming.complete_id, disk.list(DIRECTORY), read_pending_snapshot(disk)) == (None, [], None)
    assert incoming.write_part(id_of(), 0, DATA) == len(DATA)
    assert finish(incoming)


def test_corruption_after_completion_is_fatal(disk):
    """Unmodified PySyncObj ignores a corrupt dump and can lead with an empty state."""
    incoming = IncomingSnapshot(disk)
    incoming.write_part(id_of(), 0, DATA)
    finish(incoming)
    disk.flip_bit(incoming.path, 99)
    with pytest.raises(DataDamaged, match="digest"):
        read_pending_snapshot(disk)


def test_newer_snapshot_can_arrive_during_install(disk):
    incoming = IncomingSnapshot(disk)
    incoming.write_part(id_of(), 0, DATA)
    finish(incoming)
    later = id_of(DATA[1:], index=90)
    incoming.write_part(later, 0, DATA[1:100])
    incoming.on_installed()
    incoming.write_part(later, 99, DATA[100:])
    assert finish(incoming)
    assert incoming.complete_id == later
    incoming.write_part(id_of(DATA[2:], index=95), 0, DATA[2:])
    assert finish(incoming)
    incoming.on_installed()
    assert (disk.list(DIRECTORY), read_pending_snapshot(disk)) == ([], None)


def test_transfer_survives_power_loss_at_any_step(disk):
    for step in range(60):
        disk = SimDisk()
        chance = SeededRandom(step)
        incoming = IncomingSnapshot(disk)
        disk.stop_at(disk.steps + 1 + step)
        notifications: list[str] = []
        try:
            incoming.write_part(id_of(), 0, DATA[:3000])
            incoming.write_part(id_of(), 3000, DATA[3000:])
            finish(incoming)
            notifications.append("whole")
            incoming.on_installed()
            notifications.append("installed")
        except PowerLoss:
            pass
        disk.stop_at(None)
        disk.power_loss(chance)
        source = read_pending_snapshot(disk)
        if notifications == ["whole"] and source is None:
            assert disk.list(DIRECTORY) == [], "the mark went by installed() alone"
        if notifications == ["whole", "installed"]:
            assert source is None
        if source is not None:
            assert source == DATA
        elif notifications != ["whole", "installed"]:
            incoming = IncomingSnapshot(disk)
            offset = incoming.write_part(id_of(), 0, b"")
            incoming.write_part(id_of(), offset, DATA[offset:])
            if not finish(incoming):
                incoming.write_part(id_of(), 0, DATA)
                assert finish(incoming)


def test_slow_disk_pauses_the_transfer_but_not_the_caller(disk, small_parts, monkeypatch):
    monkeypatch.setattr(snapshot_incoming, "QUEUE_BYTES_MAX", 300)
    incoming = IncomingSnapshot(disk)
    incoming.background = runner = HeldRunner()
    assert incoming.write_part(id_of(), 0, b"") is None, "the offset is unknown until the file is open"
    assert incoming.write_part(id_of(), 0, b"") == 0
    runner.is_held, steps = True, disk.steps
    offsets = [incoming.write_part(id_of(), offset, DATA[offset : offset + 100]) for offset in range(0, 2000, 100)]
    assert (offsets, disk.steps) == ([100, 200] + [None] * 18, steps)
    runner.is_held = False
    assert incoming.write_part(id_of(), 0, b"") == 700, "the queue is limited"
    incoming.write_part(id_of(), 700, DATA[700:])
    assert not incoming.is_received
    incoming.poll()
    runner.is_held, steps = True, disk.steps
    incoming.publish()
    incoming.poll()
    assert (incoming.complete_id, disk.steps) == (None, steps)
    runner.is_held = False
    incoming.poll()
    assert (incoming.complete_id, read_pending_snapshot(disk)) == (id_of(), DATA)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_partial_file_is_deleted_when_the_log_continues_without_it(disk, is_restarted):
    incoming = IncomingSnapshot(disk)
    incoming.write_part(id_of(), 0, DATA[:1000])
    if is_restarted:
        incoming = IncomingSnapshot(disk)
    incoming.abandon()
    assert (disk.list(DIRECTORY), incoming.is_busy) == ([], False)


# ---- the log after a snapshot -----------------------------------------------------------------------------


def with_log(disk: SimDisk, count: int, term: int = 2):
    journal = open_journal(disk, SeededRandom(1), applied_index=0, segment_bytes=300)
    journal.set_term(term, "n2")
    for index in range(2, count + 2):
        journal.append(b"\x01" + b"x" * 50, index, term)
        journal.sync()
    return journal


@pytest.mark.parametrize("count", [0, 5, 80])
def test_log_reset_is_safe_at_every_step(count):
    for step in range(200):
        disk = SimDisk()
        journal = with_log(disk, count)
        journal.set_term(5, "n3")
        disk.stop_at(disk.steps + 1 + step)
        try:
            journal.reset(50, 3)
            journal.sync()
            done = True
        except PowerLoss:
            done = False
        disk.stop_at(None)
        disk.power_loss(SeededRandom(step))
        again = open_journal(disk, SeededRandom(2), applied_index=50, snapshot=(50, 3))
        assert (again.base_index, again.base_term, again.last_index, again.commit_index) == (50, 3, 50, 50)
        assert again.term >= 3
        if done:
            assert (again.term, again.vote) == (5, "n3")
            break
    else:
        pytest.fail("it never came to its end")


def test_log_starting_after_snapshot_is_kept():
    disk = SimDisk()
    journal = with_log(disk, 5)
    journal.set_term(5, None)
    journal.reset(50, 3)
    journal.append(b"\x01new", 51, 5)
    journal.sync()
    disk.crash()
    again = open_journal(disk, SeededRandom(2), applied_index=50, snapshot=(50, 3))
    assert (again.base_index, again.last_index, again.read_payload(51)) == (50, 51, b"\x01new")


@pytest.mark.parametrize("index", [25, 5])
def test_old_snapshot_does_not_truncate_newer_log(index: int) -> None:
    """An old marker file may have been restored by accident. The later log entries may have been acknowledged."""
    disk = SimDisk()
    journal = with_log(disk, 40)
    journal.set_commit(41)
    journal.compact(20)
    journal.sync()
    assert 5 < journal.base_index < 25
    disk.crash()
    again = open_journal(disk, SeededRandom(2), applied_index=25, snapshot=(index, 2))
    assert (again.base_index, again.last_index) == (journal.base_index, 41)


def test_log_cannot_reset_below_commit_index():
    journal = with_log(SimDisk(), 20)
    journal.set_commit(15)
    with pytest.raises(InternalError):
        journal.reset(15, 2)


# ---- a follower -------------------------------------------------------------------------------------------


def follower(disk: SimDisk | None = None) -> tuple[ScriptedPeers, IncomingSnapshot]:
    harness = ScriptedPeers(disk=disk)
    return harness, harness.node.incoming_snapshot


def test_snapshot_is_acknowledged_when_durable():
    """The leader treats the acknowledgement as a promise that the entries survive a power loss."""
    harness, incoming = follower()
    snapshot = id_of()
    harness.receive("n2", part(0, b"", snapshot))
    assert harness.only_sent(SnapshotAck).offset == 0
    harness.receive("n2", part(0, DATA[:2000], snapshot))
    assert (harness.only_sent(SnapshotAck).offset, harness.node.commit_queue.commit_index) == (2000, 1)
    harness.sync()
    harness.sent()
    harness.receive("n2", part(2000, DATA[2000:], snapshot))
    answer = harness.only_sent(SnapshotAck)
    assert (answer.done, incoming.complete_id) == (True, snapshot)
    assert (harness.journal.base_index, harness.journal.last_index, harness.node.commit_queue.commit_index) == (
        50,
        50,
        50,
    )
    assert harness.node.leader_id == "n2"
    harness.receive("n2", append(5, 50, 3, ((5, b"\x01x"),), commit=51))
    harness.sync()
    assert harness.node.commit_queue.commit_index == 51


def test_wrong_digest_restarts_transfer():
    harness, incoming = follower()
    snapshot = id_of()
    harness.receive("n2", part(0, b"x" * len(DATA), snapshot))
    answer = harness.only_sent(SnapshotAck)
    assert (answer.done, answer.offset, incoming.complete_id, harness.journal.base_index) == (False, 0, None, 1)
    harness.sync()
    harness.sent()
    harness.receive("n2", part(0, DATA, snapshot))
    assert harness.only_sent(SnapshotAck).done


def test_snapshot_does_not_commit_unmatched_tail():
    """The log has 60 entries from an earlier leader, and the snapshot ends at index 50 in another term."""
    harness, _ = follower()
    harness.replicate(*[1] * 60)
    harness.sync()
    harness.sent()
    harness.receive("n3", part(0, DATA, id_of()))
    assert (harness.journal.last_index, harness.node.commit_queue.commit_index, harness.journal.last_term) == (
        50,
        50,
        3,
    )


def test_redundant_snapshot_is_not_installed():
    """No acknowledged entry is dropped."""
    harness, incoming = follower()
    harness.replicate(*[3] * 60, term=5)
    harness.sync()
    harness.sent()
    harness.receive("n2", part(0, DATA, id_of()))
    assert harness.only_sent(SnapshotAck).done
    assert (harness.journal.last_index, harness.journal.base_index, incoming.complete_id) == (61, 1, None)
    harness.receive("n3", part(0, DATA, id_of(), term=6))  # nothing has been matched with this leader yet
    harness.sync()
    assert (harness.journal.last_index, harness.journal.base_index, incoming.complete_id) == (61, 1, None)


def test_unsynced_entries_are_not_acknowledged():
    harness, _ = follower()
    harness.replicate(*[3] * 60, term=5)
    harness.sent()
    harness.receive("n2", part(0, DATA, id_of()))
    assert harness.sent_of_type(SnapshotAck) == []
    harness.sync()
    harness.receive("n2", part(0, DATA, id_of()))
    assert harness.sent_of_type(SnapshotAck)[-1][1].done


def test_chunks_reset_election_timer():
    harness, _ = follower()
    snapshot = id_of()
    for at in range(20):
        harness.receive("n2", part(at * 100, DATA[at * 100 : at * 100 + 100], snapshot))
        harness.wait(0.5)
    assert {type(message) for _, message in harness.sent()} == {SnapshotAck}


def test_install_waits_for_running_sync():
    harness, incoming = follower()
    harness.replicate(1, 1)
    job = harness.journal.begin_sync()
    harness.receive("n2", part(0, DATA, id_of()))
    assert incoming.complete_id is not None
    harness.receive("n2", append(5, 3, 1, ((5, b"\x01late"),)))
    assert (harness.journal.base_index, harness.journal.last_index, harness.sent_of_type(SnapshotAck)) == (1, 3, [])
    job.run()
    harness.journal.end_sync(job, None)
    harness.node.on_synced()
    assert (harness.journal.base_index, harness.journal.last_index) == (50, 50)
    harness.sync()
    harness.receive("n2", part(0, b"", id_of()))
    assert harness.sent_of_type(SnapshotAck)[-1][1].done


def test_new_leader_continues_while_the_snapshot_is_being_published():
    harness, incoming = follower()
    incoming.background = runner = HeldRunner()
    harness.receive("n2", part(0, b"", id_of()), part(0, DATA, id_of()))
    incoming.poll()
    runner.is_held = True
    harness.receive("n2", part(0, b"", id_of()))
    harness.sent()
    harness.receive("n3", append(6, 1, 0, ((3, b"\x01x"),)))
    assert (incoming.is_publishing, harness.journal.last_index, harness.sent()) == (True, 1, [])
    runner.is_held = False
    for _ in range(4):
        harness.receive("n3", append(6, 50, 3, ((6, b"\x01x"),)))
    assert (harness.journal.base_index, harness.journal.last_index) == (50, 51)


def test_snapshot_membership_survives_restart():
    harness, incoming = follower()
    snapshot = id_of()
    message = part(0, DATA, snapshot)
    harness.receive(
        "n2",
        SnapshotPart(
            *[getattr(message, name) for name in PART_FIELDS[:6]], pack(MembershipList(30, ("n1", "n2", "n7"))), 0, DATA
        ),
    )
    assert harness.node.membership.voters == ("n1", "n2", "n7")
    assert harness.journal.membership.current == MembershipList(30, ("n1", "n2", "n7"))
    harness.sync()
    incoming.on_installed()
    harness.disk.power_loss(SeededRandom(1))
    assert ScriptedPeers(disk=harness.disk, floor=50).node.membership.voters == ("n1", "n2", "n7")


def continued(offset: int, data: bytes, snapshot: SnapshotId, *, term: int) -> ContinuedPart:
    return ContinuedPart(*attrs.astuple(part(offset, data, snapshot, term=term)))


def test_only_the_leader_can_start_a_transfer():
    harness, incoming = follower()
    snapshot, stream = with_trailer()
    harness.receive("n2", continued(0, stream, snapshot, term=5))
    assert (harness.only_sent(SnapshotAck).index, incoming.is_busy, harness.node.leader_id) == (0, False, None)


def test_former_leader_finishes_its_transfer_without_counting_as_the_leader():
    harness, incoming = follower()
    snapshot, stream = with_trailer()
    harness.receive("n2", part(0, stream[:100], snapshot))
    harness.sent()
    harness.receive("n3", append(6, 70, 6))
    [report, rejection] = [message for peer, message in harness.sent() if peer == "n3"]
    assert (report.index, report.offset, report.digest, report.done, type(rejection)) == (50, 100, b"", False, Reject)
    harness.receive("n2", continued(100, stream[100:200], snapshot, term=6))
    assert (harness.node.leader_id, harness.node.recovery_index) == ("n3", 50)
    harness.receive("n2", continued(200, stream[200:], snapshot, term=6))
    harness.sync()
    assert (incoming.complete_id, harness.journal.base_index) == (id_of(), 50)
    for index, recovery_index in ((51, 51), (52, None)):
        harness.receive("n3", append(6, index - 1, 3 if index == 51 else 6, ((6, b"\x01x"),), commit=52))
        harness.sync()
        assert harness.node.recovery_index == recovery_index


def test_former_leader_gets_a_keepalive_while_the_disk_is_busy():
    harness, incoming = follower()
    incoming.background = runner = HeldRunner()
    runner.is_held = True
    snapshot, _stream = with_trailer()
    harness.receive("n2", part(0, b"", snapshot), continued(0, b"", snapshot, term=6))
    answer = harness.only_sent(SnapshotAck)
    assert (answer.index, answer.digest) == (50, b"")


def test_chunks_from_lower_term_are_dropped():
    harness, incoming = follower()
    harness.receive("n2", append(9, 1, 0))
    harness.receive("n3", part(0, DATA, id_of(), term=8))
    assert (harness.node.leader_id, incoming.complete_id) == ("n2", None)


# ---- a leader ---------------------------------------------------------------------------------------------


def leader_of_a_compacted_log() -> tuple[ScriptedPeers, int]:
    """Return a leader whose follower n2 needs compacted entries, while n3 is up to date."""
    harness = ScriptedPeers(segment_bytes=100_000)
    term = harness.become_leader()
    for _ in range(8):
        harness.propose(bytes(50_000))
        harness.sync()
        harness.receive("n3", ack(term, harness.journal.last_index))
        harness.tick()
    [last, *_] = [message for peer, message in reversed(harness.sent_of_type(Append)) if peer == "n2"]
    harness.journal.compact(harness.journal.last_index)
    harness.node._leader.on_compacted()
    harness.receive("n2", reject(term, 2, sequence=last.sequence, prev=last.prev_index))
    harness.tick()
    assert harness.journal.base_index > 2
    return harness, term


def answer_of(source: Bytes, term: int, offset: int, *, done: bool = False) -> SnapshotAck:
    snapshot = source.id
    return SnapshotAck(term, 0, snapshot.index, snapshot.term, snapshot.size, snapshot.digest, offset, done)


def parts(harness: ScriptedPeers) -> list[SnapshotPart]:
    return [message for _, message in harness.sent_of_type(SnapshotPart)]


def test_leader_requests_snapshot_and_sends_chunks():
    """The leader sends only a probe until the follower replies, and then stays a few chunks ahead."""
    harness, term = leader_of_a_compacted_log()
    assert harness.node.wants_snapshot
    harness.sent()
    source = Bytes(bytes((6 << 20) - 7), harness.journal.last_index, term)
    harness.node.offer_snapshot(source)
    assert not harness.node.wants_snapshot
    for _ in range(3):
        harness.tick()
    assert [(question.offset, question.data) for question in parts(harness)] == [(0, b"")]
    for at, ahead in enumerate(([0, 1, 2, 3], [4], [5], [], [], [])):
        for _ in range(3):
            harness.receive("n2", answer_of(source, term, at << 20))
            harness.tick()
        sent = parts(harness)
        assert [message.offset >> 20 for message in sent] == ahead
        assert all(message.data == source.read(None, message.offset, 1 << 20) for message in sent)
    harness.receive("n2", answer_of(source, term, source.id.size, done=True))
    harness.propose(b"next")
    [message] = [message for peer, message in harness.sent_of_type(Append) if message.entries and peer == "n2"]
    assert message.prev_index == source.id.index


def test_leader_reports_remaining_bytes():
    harness, term = leader_of_a_compacted_log()
    assert harness.node.missing_bytes() == {"n2": None}, "nobody knows before there is a snapshot"
    source = Bytes(bytes(6 << 20), harness.journal.last_index, term)
    harness.node.offer_snapshot(source)
    harness.tick()
    harness.receive("n2", answer_of(source, term, 1 << 20))
    assert harness.node.missing_bytes() == {"n2": 5 << 20}
    harness.propose(bytes(1_000))
    harness.sync()
    behind = harness.journal.bytes_after(source.id.index)
    assert 1_000 < behind < 1_100
    assert harness.node.missing_bytes() == {"n2": (5 << 20) + behind}
    harness.receive("n2", answer_of(source, term, source.id.size, done=True))
    assert harness.node.missing_bytes() == {}, "it has what there was a moment before"


def test_lost_chunks_are_resent_but_late_ones_are_not():
    harness, term = leader_of_a_compacted_log()
    source = Bytes(bytes(6 << 20), harness.journal.last_index, term)
    harness.node.offer_snapshot(source)
    harness.tick()
    harness.receive("n2", answer_of(source, term, 0))
    harness.tick()
    harness.sent()
    harness.wait(0.151)
    assert [message.data for message in parts(harness)] == [b""], "it is asked, and may have all"
    harness.receive("n2", answer_of(source, term, 1 << 20))
    harness.tick()
    assert [message.offset >> 20 for message in parts(harness)] == [4]
    harness.wait(0.151)
    assert [message.data for message in parts(harness)] == [b""]
    for _ in range(2):
        harness.receive("n2", answer_of(source, term, 1 << 20))
        harness.tick()
    assert [message.offset >> 20 for message in parts(harness)] == [1], "alone, until it is taken"
    harness.receive("n2", answer_of(source, term, 2 << 20))
    harness.tick()
    assert [message.offset >> 20 for message in parts(harness)] == [2, 3, 4, 5]


def test_lost_probe_is_resent_after_heartbeat():
    harness, term = leader_of_a_compacted_log()
    source = Bytes(bytes(5_000), harness.journal.last_index, term)
    harness.node.offer_snapshot(source)
    harness.tick()
    harness.sent()
    for _ in range(4):
        harness.wait(0.151)
        assert len(parts(harness)) == 1
        harness.receive("n2", reject(term, 2, sequence=1 << 40, prev=1 << 40))
        harness.receive("n3", ack(term, harness.journal.last_index))
        harness.tick()
        assert parts(harness) == []


def test_reply_from_earlier_term_commits_nothing():
    """Unmodified PySyncObj's acknowledgements have no term, so a late one counts in a later term."""
    harness = ScriptedPeers(size=5)
    first = harness.become_leader()
    harness.receive("n4", Stale(first + 1))
    second = harness.become_leader()
    harness.propose(b"a")
    harness.sync()
    source = Bytes(b"x", harness.journal.last_index, second)
    before = harness.node.commit_queue.commit_index
    harness.receive("n2", ack(second, harness.journal.last_index))
    harness.receive("n3", answer_of(source, first, 1, done=True))
    harness.tick()
    assert harness.node.commit_queue.commit_index == before


def test_repeatedly_corrupt_transfer_is_abandoned():
    harness, term = leader_of_a_compacted_log()
    source = Bytes(bytes(5_000), harness.journal.last_index, term)
    harness.node.offer_snapshot(source)
    for _ in range(4):
        harness.receive("n2", answer_of(source, term, 4_000), answer_of(source, term, 0))
        harness.tick()
        harness.receive("n2", answer_of(source, term, 0))
        harness.tick()
    assert harness.node.wants_snapshot


def test_a_snapshot_below_the_log_is_not_sent():
    harness, term = leader_of_a_compacted_log()
    harness.node.offer_snapshot(Bytes(b"old", harness.journal.base_index - 1, term))
    harness.tick()
    assert parts(harness) == []
    assert harness.node.wants_snapshot


def test_log_retention_during_transfer_is_limited():
    harness, term = leader_of_a_compacted_log()
    assert harness.node._leader.get_compaction_limit(harness.now_s) is None
    source = Bytes(bytes(5_000), harness.journal.last_index, term)
    harness.node.offer_snapshot(source)
    harness.tick()
    assert harness.node._leader.get_compaction_limit(harness.now_s) == source.id.index
    assert harness.node._leader.get_compaction_limit(harness.now_s + 601) is None


def test_log_is_retained_until_follower_catches_up():
    harness, term = leader_of_a_compacted_log()
    source = Bytes(bytes(5_000), harness.journal.last_index, term)
    harness.node.offer_snapshot(source)
    harness.tick()
    harness.propose(b"meanwhile")
    harness.sync()
    harness.receive("n2", answer_of(source, term, 5_000, done=True))
    assert harness.node._leader.get_compaction_limit(harness.now_s) == source.id.index
    assert harness.node._leader.get_compaction_limit(harness.now_s + 601) is None
    harness.tick()
    assert "n2" in [peer for peer, message in harness.sent_of_type(Append) if message.entries]
    harness.wait(limits.FOLLOWER_DELAY_MS / 1000)
    assert harness.node._leader.get_compaction_limit(harness.now_s) is None


def test_log_is_retained_while_slow_follower_progresses():
    harness, term = leader_of_a_compacted_log()
    source = Bytes(bytes(5_000), harness.journal.last_index, term)
    harness.node.offer_snapshot(source)
    harness.tick()
    for offset in (0, 1_000, 2_000, 3_000):
        harness.receive("n2", answer_of(source, term, offset))
        harness.now_s += 500
        assert harness.node._leader.get_compaction_limit(harness.now_s) == source.id.index
    harness.now_s += 101
    assert harness.node._leader.get_compaction_limit(harness.now_s) is None


@pytest.mark.parametrize("has_copy", [False, True])
def test_log_is_retained_during_brief_disconnect(has_copy):
    harness, term = leader_of_a_compacted_log()
    source = Bytes(bytes(5_000), harness.journal.last_index, term)
    harness.node.offer_snapshot(source)
    harness.tick()
    harness.propose(*[bytes(500_000)] * 20)  # more than is sent at once
    harness.sync()
    harness.receive("n2", answer_of(source, term, 5_000 if has_copy else 1_000, done=has_copy))
    for held_index in (source.id.index, None):
        harness.now_s += 20
        harness.receive("n3", ack(term, harness.journal.last_index))
        harness.tick()
        assert harness.node._leader.get_compaction_limit(harness.now_s) == held_index


def test_unreachable_follower_retains_nothing():
    harness, term = leader_of_a_compacted_log()
    for _ in range(20):
        harness.wait(0.151)
        harness.receive("n3", ack(term, harness.journal.last_index))
    assert not harness.node.wants_snapshot
    assert harness.node.role is Role.LEADER
    harness.receive("n2", reject(term, 2, sequence=1 << 40, prev=1 << 40))
    assert harness.node.wants_snapshot


def test_leader_waits_for_a_source_that_has_no_data_yet():
    harness, term = leader_of_a_compacted_log()
    source = Bytes(DATA, harness.journal.last_index, term)
    available = 0
    source.read = lambda _receiver, offset, _count: DATA[offset:available] or None
    harness.node.offer_snapshot(source)
    harness.tick()
    harness.sent()
    for available, expected in ((0, []), (100, [(0, DATA[:100])]), (len(DATA), [(100, DATA[100:])])):  # noqa: B007
        harness.receive("n2", answer_of(source, term, 0))
        harness.node.offer_snapshot(source)
        harness.tick()
        assert [(message.offset, message.data) for message in parts(harness)] == expected


def test_a_probe_below_the_log_is_answered(disk):
    harness, _ = follower()
    harness.receive("n2", append(5, 40, 3))
    assert harness.only_sent(Reject).matched_index == 1


# ---- pending installations --------------------------------------------------------------------------------


def test_second_snapshot_can_complete_during_sync():
    """Between the two, the log starts after a snapshot that the store lacks, so no entries are delivered."""
    disk, sync = SimDisk(), DelayedSync()
    node = open_node(disk, sync=sync, peers=["n1", "n2", "n3"])

    def deliver(message: Append | SnapshotPart) -> None:
        node.receive("n2", encode(message))

    deliver(append(5, 1, 0))
    node.turn()
    sync.run()
    node.turn()
    deliver(part(0, DATA, id_of()))
    assert node.journal.base_index == 50
    assert node.commit_queue.pending_snapshot is None, "the file must be kept until the log's files are replaced"
    assert node.commit_queue.take(1 << 20) == []
    node.turn()
    sync.run()
    node.turn()
    first = node.commit_queue.pending_snapshot
    assert first is not None
    deliver(append(5, 50, 3, ((5, b"\x01a"),), commit=51))
    node.turn()
    assert sync.in_flight
    deliver(part(0, DATA[:99], id_of(DATA[:99], 80, 5)))
    assert (node.commit_queue.pending_snapshot, node.journal.base_index) == (None, 50)
    assert node.commit_queue.take(1 << 20) == []
    for _ in range(2):
        sync.run()
        node.turn()
    second = node.commit_queue.pending_snapshot
    assert second is not None
    assert (second.index, node.journal.base_index) == (80, 80)
    assert node.commit_queue.take(1 << 20) == []
    node.commit_queue.on_snapshot_installed()
    assert disk.list(DIRECTORY) == []
    node.close()
