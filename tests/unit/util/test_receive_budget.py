"""What is on its way in: bounded in sum, and nobody waits for ever."""

from __future__ import annotations

from functools import partial

import attrs
import pytest
import trio
import trio.testing

from tests.unit.broker.rig import task
from tests.unit.broker.server.test_listen import running
from tq import limits
from tq.broker.server import listen
from tq.protocol import messages as m
from tq.util import receive_budget

Uploads = partial(receive_budget.ReceiveBudget, trio.Event, trio.current_time)
READ = limits.SOCKET_READ_BYTES
WHOLE = 10 * READ


@attrs.define(eq=False)
class Client:
    """Uploads a message as fast as it may."""

    room: receive_budget.ReceiveBudget
    whole: int = WHOLE
    came: int = 0
    stops_at: int = 1 << 40
    is_over: bool = False

    async def run(self) -> None:
        with trio.CancelScope() as scope:
            while self.came < self.whole:
                if self.came >= self.stops_at:
                    await trio.sleep_forever()
                await trio.lowlevel.checkpoint()
                self.came += self.room.next_read_size(self)
                if self.came < self.whole:
                    turn = self.room.record_progress(self, self.came, self.whole, scope.cancel)
                    if turn is not None:
                        await turn.wait()
        self.is_over = True
        self.room.release(self)


async def test_the_sum_is_bounded_and_all_come_to_their_end(autojump_clock):
    room = Uploads(20 * READ, reserved=0)
    clients = [Client(room) for _ in range(30)]
    most = 0
    async with trio.open_nursery() as nursery:
        for client in clients:
            nursery.start_soon(client.run)
        while not all(client.is_over for client in clients):
            held = sum(client.came for client in clients if not client.is_over)
            most = max(most, held)
            await trio.lowlevel.checkpoint()
    assert all(client.came >= client.whole for client in clients)
    assert 10 * READ < most <= 20 * READ + WHOLE
    assert room.size == 0


async def test_half_sent_ones_give_way_to_who_goes_on(autojump_clock):
    room = Uploads(20 * READ, reserved=0)
    stalled = [Client(room, stops_at=9 * READ) for _ in range(8)]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(room.watch, trio.sleep)
        for client in stalled:
            nursery.start_soon(client.run)
        await trio.testing.wait_all_tasks_blocked()
        honest = Client(room)
        with trio.fail_after(len(stalled) * 2 * receive_budget.STALLED_S):
            await honest.run()
        assert honest.came >= WHOLE
        nursery.cancel_scope.cancel()


async def test_who_stops_while_nobody_waits_may_stay(autojump_clock):
    room = Uploads(20 * READ, reserved=0)
    client = Client(room, stops_at=9 * READ)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(room.watch, trio.sleep)
        nursery.start_soon(client.run)
        await trio.sleep(10 * receive_budget.STALLED_S)
        assert not client.is_over
        nursery.cancel_scope.cancel()


async def test_middling_ones_pass_large_ones(autojump_clock, monkeypatch):
    monkeypatch.setattr(receive_budget, "LARGE_BYTES", 4 * READ)
    room = Uploads(40 * READ, reserved=10 * READ)
    async with trio.open_nursery() as nursery:
        for _ in range(10):
            nursery.start_soon(Client(room, stops_at=9 * READ).run)
        await trio.testing.wait_all_tasks_blocked()
        middling = Client(room, whole=4 * READ)
        with trio.fail_after(0.1):
            await middling.run()
        nursery.cancel_scope.cancel()


async def test_who_leaves_while_it_waits_is_forgotten(autojump_clock):
    room = Uploads(READ, reserved=0)
    first, second = Client(room, stops_at=READ), Client(room)
    async with trio.open_nursery() as nursery:
        for client in (first, second):
            nursery.start_soon(client.run)
            await trio.testing.wait_all_tasks_blocked()
        assert second.came
        room.release(second)
        assert second not in room
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("size", [2 * limits.MIB, 100 * limits.KIB])
async def test_over_sockets(monkeypatch, size):
    """More half-sent tasks than there is room for: all are accepted in the end, small ones at once."""
    monkeypatch.setattr(
        listen, "ReceiveBudget", partial(receive_budget.ReceiveBudget, limit=4 * limits.MIB, reserved=limits.MIB)
    )
    async with running() as run:
        clients = [await run.connect() for _ in range(8)]
        frames = [
            client.protocol.send(m.SubmitTask(2, [task(n, payload=bytes(size))])) for n, client in enumerate(clients)
        ]
        done = []

        async def upload(n: int) -> None:
            await clients[n].stream.send_all(frames[n][:-1])
            ready.release()
            await go_on.wait()
            await clients[n].stream.send_all(frames[n][-1:])
            clients[n].rid = 2
            done.append((await clients[n].answer(2)).items)

        ready, go_on = trio.Semaphore(0), trio.Event()
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                for n in range(8):
                    nursery.start_soon(upload, n)
                await ready.acquire()
                other = await run.connect()
                assert (await other.call(m.SubmitTask, [task(100)])).items == [0]
                go_on.set()
        assert done == [[0]] * 8
