"""Partly received messages stay within the budget, and no sender waits forever."""

from functools import partial

import attrs
import pytest
import trio
import trio.testing

from tests.unit.broker.rig import task
from tests.unit.broker.server.listener import running
from tq import limits
from tq.broker.server import listen
from tq.protocol import messages as m
from tq.util import receive_budget

new_budget = partial(receive_budget.ReceiveBudget, trio.Event, trio.current_time)
READ = limits.SOCKET_READ_BYTES
MESSAGE_BYTES = 10 * READ


@attrs.define(eq=False)
class Client:
    """A sender that uploads one message as fast as the budget allows."""

    budget: receive_budget.ReceiveBudget
    total: int = MESSAGE_BYTES
    sent: int = 0
    stops_at: int = 1 << 40
    is_over: bool = False

    async def run(self) -> None:
        with trio.CancelScope() as scope:
            while self.sent < self.total:
                if self.sent >= self.stops_at:
                    await trio.sleep_forever()
                await trio.lowlevel.checkpoint()
                self.sent += self.budget.next_read_size(self)
                if self.sent < self.total:
                    turn = self.budget.record_progress(self, self.sent, self.total, scope.cancel)
                    if turn is not None:
                        await turn.wait()
        self.is_over = True
        self.budget.release(self)


async def test_total_is_limited_and_all_uploads_finish(autojump_clock):
    budget = new_budget(20 * READ, reserved=0)
    clients = [Client(budget) for _ in range(30)]
    peak = 0
    async with trio.open_nursery() as nursery:
        for client in clients:
            nursery.start_soon(client.run)
        while not all(client.is_over for client in clients):
            held = sum(client.sent for client in clients if not client.is_over)
            peak = max(peak, held)
            await trio.lowlevel.checkpoint()
    assert all(client.sent >= client.total for client in clients)
    assert 10 * READ < peak <= 20 * READ + MESSAGE_BYTES
    assert budget.size == 0


async def test_stalled_uploads_are_aborted_for_waiting_ones(autojump_clock):
    budget = new_budget(20 * READ, reserved=0)
    stalled = [Client(budget, stops_at=9 * READ) for _ in range(8)]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(budget.watch, trio.sleep)
        for client in stalled:
            nursery.start_soon(client.run)
        await trio.testing.wait_all_tasks_blocked()
        active = Client(budget)
        with trio.fail_after(len(stalled) * 2 * receive_budget.STALLED_S):
            await active.run()
        assert active.sent >= MESSAGE_BYTES
        nursery.cancel_scope.cancel()


async def test_stalled_upload_stays_if_nobody_waits(autojump_clock):
    budget = new_budget(20 * READ, reserved=0)
    client = Client(budget, stops_at=9 * READ)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(budget.watch, trio.sleep)
        nursery.start_soon(client.run)
        await trio.sleep(10 * receive_budget.STALLED_S)
        assert not client.is_over
        nursery.cancel_scope.cancel()


async def test_medium_upload_passes_large_ones(autojump_clock, monkeypatch):
    monkeypatch.setattr(receive_budget, "LARGE_BYTES", 4 * READ)
    budget = new_budget(40 * READ, reserved=10 * READ)
    async with trio.open_nursery() as nursery:
        for _ in range(10):
            nursery.start_soon(Client(budget, stops_at=9 * READ).run)
        await trio.testing.wait_all_tasks_blocked()
        medium = Client(budget, total=4 * READ)
        with trio.fail_after(0.1):
            await medium.run()
        nursery.cancel_scope.cancel()


async def test_paused_upload_can_be_released(autojump_clock):
    budget = new_budget(READ, reserved=0)
    first, second = Client(budget, stops_at=READ), Client(budget)
    async with trio.open_nursery() as nursery:
        for client in (first, second):
            nursery.start_soon(client.run)
            await trio.testing.wait_all_tasks_blocked()
        assert second.sent
        budget.release(second)
        assert second not in budget
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("size", [2 * limits.MIB, 100 * limits.KIB])
async def test_broker_accepts_more_uploads_than_fit_in_the_budget(monkeypatch, size):
    """All partly sent tasks are eventually accepted, and a small task is accepted immediately."""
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
