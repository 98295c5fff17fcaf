import threading
from collections.abc import Callable

import pytest
import trio
import trio.testing

from tests.unit.raft.rig import commit, depose, open_leader, open_node
from tq import limits
from tq.errors import InternalError, StorageFailed
from tq.raft import driver
from tq.raft.commit_queue import Entry
from tq.raft.log.sync import ThreadSync
from tq.raft.node import Node
from tq.raft.read_index import ReadResult
from tq.sim.clock import VirtualClock
from tq.sim.disk import SimDisk


class Broker:
    """A fake broker that keeps one entry in flight, like the real proposer."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.waiting: list[bytes] = []
        self.in_flight = False
        self.log: list[object] = []
        self.turns = 0
        self.on_entry: Callable[[Entry], None] = lambda entry: None

    def submit(self, data: bytes) -> None:
        self.waiting.append(data)
        self.ring_for_more()

    def ring_for_more(self) -> None:
        if self.waiting and self.node.wake is not None:
            self.node.wake()

    def before_turn(self) -> None:
        self.turns += 1
        if self.node.is_leader and self.waiting and not self.in_flight:
            self.node.propose(self.waiting.pop(0))
            self.in_flight = True

    def on_committed(self, entries: list[Entry]) -> None:
        for entry in entries:
            self.on_entry(entry)
            self.log.append(entry.data)
            if entry.data:
                self.in_flight = False
                self.ring_for_more()

    def on_role(self, leads: bool) -> None:
        self.log.append(leads)
        self.ring_for_more()

    def on_reads(self, ends: list[ReadResult]) -> None:
        self.log.extend(ends)


async def settle() -> None:
    await trio.testing.wait_all_tasks_blocked()


@pytest.fixture
def broker() -> Broker:
    return Broker(open_node(SimDisk()))


def start(nursery: trio.Nursery, broker: Broker) -> None:
    nursery.start_soon(
        driver.run, broker.node, broker.before_turn, broker.on_committed, broker.on_role, broker.on_reads
    )


async def test_entries_precede_role_change_and_proposals_are_serial(broker, autojump_clock, nursery):
    broker.waiting = [b"a", b"b", b"c"]
    start(nursery, broker)
    await settle()
    assert broker.log == [b"", b"", True, b"a", b"b", b"c"]
    broker.submit(b"d")
    await settle()
    assert broker.log[-1] == b"d"


def test_backlog_is_applied_in_bounded_passes_before_the_node_serves():
    disk, clock, datas = SimDisk(), VirtualClock(), [b"%d" % number for number in range(100)]
    earlier = open_leader(disk)
    commit(earlier, *datas)
    earlier.close()
    broker = Broker(node := open_node(disk, clock=clock))
    broker.on_entry = lambda _entry: clock.advance_ms(30)
    runner = driver.PassRunner(node, broker.before_turn, broker.on_committed, broker.on_role, broker.on_reads)
    was_recovering = False
    while True not in broker.log:
        count = len(broker.log)
        runner.run_once()
        assert 1 <= len(broker.log) - count <= 3
        assert True in broker.log or runner.wait_ms() == 0
        was_recovering |= node.is_recovering
    assert [item for item in broker.log if item] == [*datas, True]
    assert (was_recovering, node.is_recovering, runner.wait_ms() > 0) == (True, False, True)


async def test_idle_driver_wakes_twice_a_second(broker, autojump_clock, nursery):
    start(nursery, broker)
    await settle()
    turns = broker.turns
    await trio.sleep(60)
    assert 100 <= broker.turns - turns <= 60_000 / limits.RAFT_SINGLE_NODE_WAKE_MS + 1


async def test_wake_is_handled_immediately(broker, autojump_clock, nursery):
    start(nursery, broker)
    await trio.sleep(10.1)
    started = trio.current_time()
    broker.submit(b"x")
    await settle()
    assert broker.log[-1] == b"x"
    assert trio.current_time() == started


async def test_turn_can_run_synchronously(broker, autojump_clock, nursery):
    """No other task runs between receiving peer messages and delivering the entry."""
    start(nursery, broker)
    await settle()
    broker.waiting = [b"x"]
    assert broker.node.run_now is not None
    broker.node.run_now()
    assert broker.log[-1] == b"x"
    turns = broker.turns
    await trio.sleep(10)
    assert 10 <= broker.turns - turns <= 10_000 / limits.RAFT_SINGLE_NODE_WAKE_MS + 2


async def test_failed_synchronous_turn_stops_driver(broker, autojump_clock):
    def apply(entry: Entry) -> None:
        if entry.data == b"poison":
            raise OSError("a bug")

    broker.on_entry = apply
    with pytest.RaisesGroup(pytest.RaisesExc(InternalError, match="Raft pass failed")):
        async with trio.open_nursery() as nursery:
            start(nursery, broker)
            await settle()
            broker.waiting = [b"poison", b"later"]
            assert broker.node.run_now is not None
            with pytest.raises(OSError, match="a bug"):
                broker.node.run_now()
    assert broker.log == [b"", b"", True]


async def test_read_completes_after_earlier_commits(broker, autojump_clock, nursery):
    start(nursery, broker)
    await settle()
    broker.submit(b"x")
    ticket = broker.node.start_read()
    assert broker.node.wake is not None
    broker.node.wake()
    await settle()
    assert broker.log[-2:] == [b"x", ReadResult(ticket, 2)] or broker.log[-2:] == [ReadResult(ticket, 2), b"x"]


async def test_other_tasks_run_between_turns(broker, autojump_clock, nursery):
    """A queue that is always full does not starve the loop."""
    broker.waiting = [b"%d" % number for number in range(200)]
    start(nursery, broker)
    seen = []
    while len(broker.log) < 203:
        seen.append(len(broker.log))
        await trio.lowlevel.checkpoint()
    assert len(seen) > 100


async def test_lost_leadership_is_reported_before_reelection(broker, autojump_clock, nursery):
    start(nursery, broker)
    await settle()
    depose(broker.node, term=5)
    assert broker.node.wake is not None
    broker.node.wake()
    await settle()
    assert broker.log == [b"", b"", True, b"", False, True]
    assert broker.node.term == 6


async def test_disk_failure_stops_driver(autojump_clock):
    disk = SimDisk()
    broker = Broker(open_node(disk))
    disk.fail_sync()
    with pytest.raises(StorageFailed):
        await driver.run(broker.node, broker.before_turn, broker.on_committed, broker.on_role, broker.on_reads)
    assert broker.log == []
    assert broker.node.wake is None


async def test_apply_exception_stops_driver_without_retry(broker):
    """The exception is neither caught nor retried."""
    seen = []

    def apply(entry: Entry) -> None:
        seen.append(entry.index)
        if entry.data == b"poison":
            raise AssertionError("a bug")

    broker.on_entry = apply
    broker.waiting = [b"poison", b"later"]
    with pytest.raises(AssertionError, match="a bug"):
        await driver.run(broker.node, broker.before_turn, broker.on_committed, broker.on_role, broker.on_reads)
    assert seen == [1, 2, 3]


async def test_sync_thread_wakes_driver():
    clock = VirtualClock()
    broker = Broker(open_node(SimDisk(), sync=ThreadSync(clock), clock=clock))
    broker.waiting = [b"a", b"b"]
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            start(nursery, broker)
            while broker.log != [b"", b"", True, b"a", b"b"]:
                await trio.sleep(0.001)
            nursery.cancel_scope.cancel()
    broker.node.close()


async def test_wakeup_is_thread_safe_and_latched():
    bell = driver.Wakeup()
    bell.notify()
    bell.notify()
    with trio.fail_after(30):
        await bell.wait(1000)
        threading.Thread(target=bell.notify).start()
        await bell.wait(1000)
    bell.close()


async def test_wait_ignores_earlier_deadline(autojump_clock):
    bell = driver.Wakeup()
    started = trio.current_time()
    bell.notify()
    await bell.wait(1)
    for timeout, passed in [(5, 5), (0.5, 5.5), (2, 7.5), (100, 107.5)]:
        await bell.wait(timeout)
        assert trio.current_time() - started == pytest.approx(passed)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bell.wait, 50)
        await settle()
        bell.notify()
    assert trio.current_time() - started == pytest.approx(107.5)
    await bell.wait(60)  # the timer of the earlier wait must not end this one
    assert trio.current_time() - started == pytest.approx(167.5)
    with trio.move_on_after(3):
        await bell.wait(10)
    assert trio.current_time() - started == pytest.approx(170.5)
    bell.notify()
    await bell.wait(1)
    assert trio.current_time() - started == pytest.approx(170.5)
    bell.close()


def test_wakeup_after_loop_exit_is_harmless():
    async def make() -> driver.Wakeup:
        return driver.Wakeup()

    bell = trio.run(make)
    thread = threading.Thread(target=bell.notify)
    thread.start()
    thread.join()
