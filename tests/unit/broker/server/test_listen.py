"""Tests for the client listener on loopback sockets. Tests that only wait use trio's virtual clock."""

import socket
from typing import Any

import pytest
import structlog.testing
import trio
import trio.testing

from tests.unit.broker.rig import CONFIG, task, task_id, with_limits
from tests.unit.broker.server.listener import eventually, free_port, open_listener, running
from tq import limits
from tq.auth import api_keys
from tq.broker.server import listen
from tq.broker.server.connection_limits import ConnectionLimits
from tq.errors import Backpressure, BrokerUnavailable, ProtocolError, Unauthenticated
from tq.protocol import messages as m
from tq.protocol.connection import ClientConnection
from tq.protocol.peer import LEADER
from tq.sim.random import SeededRandom

# ---- requests and responses -------------------------------------------------------------------------


async def test_task_round_trip_over_a_socket():
    async with running() as run:
        client = await run.connect()
        reply = await client.call(m.SubmitTask, [task(1)])
        assert reply.items == [0]
        assert (await client.call(m.GetTask, task_id(1))).task["state"] == "pending"


async def test_many_requests_in_flight():
    async with running() as run:
        client = await run.connect()
        rids = [await client.send(m.SubmitTask, [task(number)]) for number in range(200)]
        for rid in rids:
            assert (await client.answer(rid)).items == [0]
        assert run.rig.broker.leadership.proposer.statistics().entries < 200, "grouped"


async def test_large_reply_is_written_in_parts():
    async with running() as run:
        client = await run.connect()
        payload = bytes(8 * limits.MIB)
        assert (await client.call(m.SubmitTask, [task(1, payload=payload)])).items == [0]
        rids = [await client.send(m.GetTask, task_id(1)) for _ in range(4)]
        await eventually(lambda: any(c.unsent_bytes for c in run.rig.broker.connections))
        for rid in rids:
            assert (await client.answer(rid)).task["payload"] == payload


async def test_slow_reader_is_paused_without_blocking_others():
    """With more than READ_PAUSE_BYTES unread, its further requests wait. All get their response in the end."""
    async with running() as run:
        client = await run.connect()
        payload = bytes(9 * limits.MIB)
        await client.call(m.SubmitTask, [task(1, payload=payload)])
        rids = [await client.send(m.GetTask, task_id(1)) for _ in range(3)]
        await eventually(lambda: any(c.unsent_bytes > 8 * limits.MIB for c in run.rig.broker.connections))
        rids += [await client.send(m.Ping) for _ in range(3)]
        other = await run.connect()
        for _ in range(20):
            await other.call(m.Ping)
        for rid in rids:
            await client.answer(rid)


async def test_end_of_stream_closes_the_connection():
    async with running() as run:
        client = await run.connect()
        await client.stream.send_eof()
        await client.until_closed()
        await eventually(lambda: not run.rig.broker.connections)


async def test_requests_before_the_end_of_stream_are_executed():
    """They were received, even if the client never reads the responses."""
    async with running() as run:
        client = await run.connect()
        await client.send(m.SubmitTask, [task(1)])
        await client.stream.send_eof()
        await client.until_closed()
        other = await run.connect()
        assert (await other.call(m.GetTask, task_id(1))).task["state"] == "pending"


async def test_reset_during_a_parked_claim():
    async with running() as run:
        client = await run.connect()
        await client.call(m.RegisterWorker, b"s" * 16, "w", ["work"], ["default"])
        await client.send(m.ClaimTask, b"s" * 16, 1, [], 1, 20_000)
        await eventually(lambda: len(run.rig.broker.leadership.claims) == 1)
        client.stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        await client.stream.aclose()
        await eventually(lambda: not run.rig.broker.connections)
        assert len(run.rig.broker.leadership.claims) == 0


# ---- limits -----------------------------------------------------------------------------------------


async def test_connection_above_the_limit_is_rejected_with_a_reason():
    async with running(with_limits(connections_max=2)) as run:
        first, _second = await run.connect(), await run.connect()
        with pytest.raises(Backpressure) as refused:
            await run.connect()
        assert refused.value.retry_after == 1
        assert run.rig.broker.statistics.counters.connections_rejected == 1
        await first.stream.aclose()
        await eventually(lambda: len(run.rig.broker.connections) == 1)
        assert await run.connect()


async def test_flooding_address_is_closed_without_a_response():
    with structlog.testing.capture_logs() as logs:
        async with running(room=ConnectionLimits(100, address_max=1)) as run:
            assert await run.connect()
            with pytest.raises(Backpressure, match="at most 1 connections from one address"):
                await run.connect()
            silent = await run.connect(hello=False)
            third = await run.connect(hello=False)
            await third.until_closed()
            assert silent.answers == third.answers == {}
    assert any("connections_address_max" in line.get("error", "") for line in logs)


async def test_connection_without_hello_times_out(autojump_clock):
    async with running() as run:
        client = await run.connect(hello=False)
        started = trio.current_time()
        with pytest.raises(BrokerUnavailable, match=r"within 10 s.*sent nothing"):
            await client.answer(None)
        await client.until_closed()
        assert trio.current_time() - started == pytest.approx(limits.HELLO_TIMEOUT_MS / 1000, abs=1)
        await trio.sleep(listen.LINGER_S + 1)
        assert not run.rig.broker.connections


async def test_incomplete_hello_times_out(autojump_clock):
    async with running() as run:
        client = await run.connect(hello=False)
        data = ClientConnection().send(m.Hello(1, 1, 1, "slow"))
        started = trio.current_time()

        async def trickle() -> None:
            for at in range(len(data) - 1):
                try:
                    await client.stream.send_all(data[at : at + 1])
                except trio.BrokenResourceError:
                    return
                await trio.sleep(4)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(trickle)
            with pytest.raises(BrokerUnavailable, match=r"missing (\d+ of its \d+ bytes|part of its 5-byte header)"):
                await client.answer(None)
            nursery.cancel_scope.cancel()
        assert trio.current_time() - started < 2 * limits.HELLO_TIMEOUT_MS / 1000


async def test_idle_connection_is_closed_unless_it_pings(autojump_clock):
    async with running() as run:
        client = await run.connect()
        for _ in range(3):
            await trio.sleep(limits.IDLE_TIMEOUT_MS / 1000 - 10)
            await client.call(m.Ping)
        started = trio.current_time()
        await client.until_closed()
        assert trio.current_time() - started == pytest.approx(limits.IDLE_TIMEOUT_MS / 1000, abs=2)
        assert "PING" in client.answers[-1].reason, "GOAWAY gives the reason"


# ---- unauthenticated clients ------------------------------------------------------------------------


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"\xff" * 64,
        b"\x00\x00\x00\x00",
        b"\x00\x00\x00\x02\x01\xff",
        b"\x7f\xff\xff\xff\x01",
        bytes(64),
    ],
    ids=["http", "ones", "empty frame", "bad body", "huge length", "zeros"],
)
async def test_other_protocols_get_an_error_and_are_closed(data):
    async with running() as run:
        unauthenticated = await run.connect(hello=False)
        await unauthenticated.stream.send_all(data)
        with pytest.raises(ProtocolError):
            await unauthenticated.answer(None)
        await unauthenticated.until_closed()
        await eventually(lambda: not run.rig.broker.connections)
        assert await run.connect()


@pytest.mark.parametrize("is_greeted", [False, True])
async def test_oversized_sender_can_read_its_error(is_greeted):
    """The client writes everything before the broker checks the first bytes.

    The error must survive the unread input.
    """
    async with running() as run:
        unauthenticated = await run.connect(hello=is_greeted)
        await unauthenticated.stream.send_all(
            (limits.FRAME_BYTES_MAX + 1).to_bytes(4) + bytes(limits.FRAME_BYTES_MAX + 1)
        )
        with pytest.raises(ProtocolError, match="the limit is"):
            await unauthenticated.answer(None)
        assert not await unauthenticated.receive(), "a clean close, not a reset"


async def test_failed_authentication_takes_no_client_slot(mock_clock: trio.testing.MockClock):
    async with running(room=ConnectionLimits(1)) as run:
        client = await run.connect()
        mock_clock.jump(2)  # It has now been idle long enough to be evicted.
        unauthenticated = await run.connect(hello=False)
        key = api_keys.new(SeededRandom(1))
        with pytest.raises(Unauthenticated):
            await unauthenticated.call(m.Hello, 1, 1, "guest", [], ["key", key.text])
        await client.call(m.Ping)


async def test_immediate_eviction_is_harmless():
    """All connections are accepted together, before any is served."""
    async with running(room=ConnectionLimits(10, handshakes_max=1)) as run:
        silent = [socket.create_connection(("127.0.0.1", run.port)) for _ in range(5)]
        assert await run.connect()
        for sock in silent:
            sock.close()


async def test_waits_of_a_broken_connection_are_cancelled_immediately():
    async with running() as run:
        client = await run.connect()
        await client.call(m.RegisterWorker, b"s" * 16, "w", ["work"], ["default"])
        await client.send(m.ClaimTask, b"s" * 16, 1, [], 1, 20_000)
        await eventually(lambda: len(run.rig.broker.leadership.claims) == 1)
        await client.stream.send_all(bytes(4))
        with pytest.raises(ProtocolError):
            await client.answer(None)
        assert len(run.rig.broker.leadership.claims) == 0


async def test_unsupported_protocol_version_is_rejected_with_a_reason():
    async with running() as run:
        client = await run.connect(hello=False)
        rid = await client.send(m.Hello, 7, 9, "future")
        with pytest.raises(Exception, match="protocol version 1"):
            await client.answer(rid)
        await client.until_closed()


async def test_listener_recovers_from_descriptor_exhaustion(monkeypatch):
    async with running() as run:
        await run.connect()
        rejections = [0]

        class ExhaustedListener:
            """A listener whose first three accepts fail for lack of file descriptors."""

            family = socket.AF_INET

            def __init__(self, inner: socket.socket) -> None:
                self.inner = inner

            def fileno(self) -> int:
                return self.inner.fileno()

            def accept(self) -> Any:
                if rejections[0] < 3:
                    rejections[0] += 1
                    raise OSError(24, "too many open files")
                return self.inner.accept()

        port = free_port()
        with open_listener(port) as listener:
            exhausted: Any = ExhaustedListener(listener)
            run.nursery.start_soon(listen.accept_clients, run.rig.broker, [exhausted], run.nursery)
            await run.connect(port=port)
        assert rejections == [3]


async def test_nearly_full_leader_does_not_attract_more_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(CONFIG, None, ConnectionLimits(4)) as run:
        # Make the single node look like the leader of a cluster.
        monkeypatch.setattr(run.rig.broker.node.membership, "is_only_voter", False)
        replies = [await (await run.connect(hello=False)).call(m.Hello, 1, 1, "test") for _ in range(4)]
    assert [LEADER in reply.features for reply in replies] == [True, True, True, False]


async def test_throttled_connection_counts_toward_postponing_expiry(monkeypatch: pytest.MonkeyPatch) -> None:
    """The connection may have been a worker's attempt to send a heartbeat."""
    delayed = trio.Event()
    monkeypatch.setattr(listen.AcceptLimiter, "admit", lambda *_arguments: None)
    async with running(CONFIG) as run:
        monkeypatch.setattr(run.rig.broker.leadership.leases, "record_delay", delayed.set)
        await run.connect(hello=False)
        with trio.fail_after(30):
            await delayed.wait()
