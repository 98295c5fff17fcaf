"""Blocking waits in a coroutine."""

from typing import Any

import anyio
import pytest

from tests.unit.client.fake_broker import FakeBroker
from tests.unit.client.sync_support import ID, TASK
from tq import Client, InvalidState, WaitTimeout
from tq.client.blocking_warning import enter_async_handler, exit_async_handler
from tq.protocol import messages as m


def answer(request: Any) -> Any:
    match request:
        case m.WaitTask():
            # The task finishes only while a request waits for it.
            return m.WaitReply(request.rid, 1, request.wait_ms > 0, TASK)
        case m.CancelTask():
            return m.CancelReply(request.rid, 1, [[1, "cancelling"]])
        case m.GetCancellation():
            return m.CancellationReply(request.rid, 1, False)
        case m.Subscribe():
            return m.SubscribeReply(request.rid, 1, True)


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_blocking_wait_on_an_event_loop_warns(backend: Any) -> None:
    with FakeBroker(answer) as broker, Client(broker.address) as client:

        async def endpoint() -> None:
            with pytest.warns(RuntimeWarning, match=r"`await client.wait\(\)`") as warned:
                client.wait(ID)
            assert warned[0].filename == __file__
            with client.events(timeout=0.01) as events:
                with pytest.warns(RuntimeWarning, match=r"`client\.events\(\)`") as warned:
                    assert not list(events)
                assert warned[0].filename == __file__
            with pytest.raises(WaitTimeout):
                client.wait(ID, 0)
            assert not list(client.events(timeout=0))

        anyio.run(endpoint, backend=backend)
        client.wait(ID)


def test_blocking_wait_in_a_handler_is_rejected() -> None:
    with FakeBroker(answer) as broker, Client(broker.address) as client:

        async def handler() -> None:
            enter_async_handler()
            with pytest.raises(InvalidState, match="blocks the event loop"):
                client.wait(ID)
            with pytest.raises(InvalidState, match="blocks the event loop"):
                next(client.events())
            await anyio.to_thread.run_sync(client.wait, ID)
            exit_async_handler()

        anyio.run(handler)
