"""Tests for the broker process with real files, sockets and signals, and for its startup errors."""

import errno
import gc
import os
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import attrs
import pytest
import structlog
import trio
from structlog.testing import capture_logs

from tests.unit.broker.rig import task, task_id
from tests.unit.broker.server.http_client import exchange, get
from tests.unit.broker.server.listener import Client, free_port
from tq import config, system
from tq.auth import api_keys
from tq.broker import run
from tq.broker.core.periodic import IDLE_TICK_MS, TICK_MS
from tq.broker.process import BrokerProcess, tick_loop
from tq.broker.run import serve
from tq.errors import StorageFailed
from tq.protocol import messages as m
from tq.raft.log.recovery import open_journal
from tq.raft.membership import bootstrap


@pytest.fixture(autouse=True)
def tidy(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Restore the process-wide settings that a broker changes, for the following tests."""
    monkeypatch.setattr(gc, "freeze", lambda: None)  # `gc.unfreeze` would also undo the freeze in conftest.py.
    threshold = gc.get_threshold()
    handlers = {number: signal.getsignal(number) for number in run.SIGNALS}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)
    gc.set_threshold(*threshold)
    structlog.reset_defaults()


@pytest.fixture
def settings(tmp_path: Path) -> config.Config:
    node = config.NodeSection(
        data_dir=str(tmp_path / "data"), listen=f"127.0.0.1:{free_port()}", metrics_listen=f"127.0.0.1:{free_port()}"
    )
    return config.Config(
        node=node, limits=config.LimitsSection(disk_free_min_bytes=0), http=config.HttpSection(listen="")
    )


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


async def connect(settings: config.Config) -> Client:
    with trio.fail_after(60):
        while True:
            try:
                stream = await trio.open_tcp_stream("127.0.0.1", port_of(settings.node.listen))
                break
            except OSError:
                await trio.sleep(0.01)
    client = Client(stream)
    await client.call(m.Hello, 1, 1, "test")
    while not (await client.call(m.ClusterStatus)).status["nodes"][0]["serving"]:
        await trio.sleep(0.01)
    return client


@asynccontextmanager
async def running(settings: config.Config) -> AsyncIterator[Client]:
    """Run a broker and yield a client. On exit, SIGTERM must stop the broker."""
    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, settings)
            client = await connect(settings)
            async with client.stream:
                yield client
                os.kill(os.getpid(), signal.SIGTERM)
                await client.until_closed()


async def test_broker_serves_stops_and_resumes(settings):
    async with running(settings) as client:
        assert (await client.call(m.SubmitTask, [task(1)])).items == [0]
        await client.call(m.RegisterWorker, b"s" * 16, "w", ["work"], ["default"])
        parked = await client.send(m.ClaimTask, b"s" * 16, 1, [], 5, 0)
        assert len((await client.answer(parked)).grants) == 1
    async with running(settings) as client:
        actual = (await client.call(m.GetTask, task_id(1))).task
        assert (actual["state"], actual["crashes"]) == ("running", 0)


async def test_sigterm_sends_goaway_and_responses(settings):
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, settings)
            client = await connect(settings)
            async with client.stream:
                await client.call(m.RegisterWorker, b"s" * 16, "w", ["work"], ["default"])
                parked = await client.send(m.ClaimTask, b"s" * 16, 1, [], 5, 30_000)
                waiting = await client.send(m.WaitTask, task_id(1), 0)
                with pytest.raises(Exception, match="no task"):
                    await client.answer(waiting)
                os.kill(os.getpid(), signal.SIGTERM)
                assert (await client.answer(parked)).grants == []
                assert isinstance(client.answers[-1], m.GoAway)
                await client.until_closed()


async def test_sighup_stops_only_after_the_terminal_closed(settings, monkeypatch, request):
    terminal = [True]
    monkeypatch.setattr(run, "_has_terminal", lambda: terminal[0])
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # nohup makes the process ignore it.
    request.addfinalizer(lambda: signal.signal(signal.SIGHUP, before))
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, settings)
            client = await connect(settings)
            async with client.stream:
                os.kill(os.getpid(), signal.SIGHUP)
                for _ in range(10):
                    assert (await client.call(m.Ping)).index
                terminal[0] = False
                os.kill(os.getpid(), signal.SIGHUP)
                await client.until_closed()


async def test_metrics_require_the_read_permission(settings, tmp_path):
    key = api_keys.new(system.RealRandom()).text
    file = tmp_path / "admin"
    file.touch(0o600)
    file.write_text(key)
    auth = config.AuthSection(required="true", admin_key_file=str(file))
    settings = attrs.evolve(settings, auth=auth)
    port = port_of(settings.node.metrics_listen)
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, settings)
            ready = b""
            while not ready.endswith(b'{"ready": true}\n'):
                await trio.sleep(0.01)
                try:
                    ready = await exchange(port, get("/health/ready"))
                except OSError:
                    pass  # It is not listening yet.
            shown = f"GET /metrics HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {key}\r\n\r\n".encode()
            assert b"tq_raft_is_leader 1.0" in await exchange(port, shown)
            assert (await exchange(port, get("/metrics"))).startswith(b"HTTP/1.1 401")
            os.kill(os.getpid(), signal.SIGTERM)


async def test_stopped_store_is_checkpointed_at_the_end_of_the_log(settings):
    async with running(settings) as client:
        for number in range(20):
            await client.call(m.SubmitTask, [task(number)])
        index = (await client.call(m.Ping)).index
    async with running(settings) as client:
        (node,) = (await client.call(m.ClusterStatus)).status["nodes"]
        assert node["checkpointed"] >= index
        assert node["last_term"] == node["term"] > 1


async def test_health_and_metrics(settings):
    port = port_of(settings.node.metrics_listen)
    async with running(settings) as client:
        await client.call(m.SubmitTask, [task(1)])
        assert (await exchange(port, get("/health/live"))).startswith(b"HTTP/1.1 200")
        ready = await exchange(port, get("/health/ready"))
        assert ready.startswith(b"HTTP/1.1 200")
        assert b'"leader": "n1"' in ready
        metrics = await exchange(port, get("/metrics"))
        for name in (b"tq_tasks_total", b"tq_tasks_pending", b"tq_raft_is_leader 1.0", b"tq_raft_fsync_seconds"):
            assert name in metrics
        request = b"GET /metrics HTTP/1.1\r\nHost: x\r\nAccept: application/openmetrics-text\r\n\r\n"
        openmetrics = await exchange(port, request)
        assert b"content-type: application/openmetrics-text" in openmetrics
        assert openmetrics.endswith(b"\n# EOF\n")


async def test_garbage_does_not_stop_the_broker(settings):
    async with running(settings) as client:
        for data in (b"\xff" * 100, b"GET / HTTP/1.1\r\n\r\n", b"\x00\x00\x00\x05"):
            stream = await trio.open_tcp_stream("127.0.0.1", port_of(settings.node.listen))
            async with stream:
                await stream.send_all(data)
        assert (await client.call(m.Ping)).index


async def test_failed_sync_stops_the_broker_without_acknowledgements(settings, monkeypatch):
    accepted = []
    with trio.fail_after(30):
        with pytest.RaisesGroup(StorageFailed, flatten_subgroups=True):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(serve, settings)
                client = await connect(settings)
                async with client.stream:
                    await client.call(m.SubmitTask, [task(1)])

                    def broken(_self: Any) -> None:
                        raise OSError(errno.EIO, "input/output error")

                    monkeypatch.setattr(system.RealFile, "sync", broken)
                    rid = await client.send(m.SubmitTask, [task(2)])
                    await client.until_closed()
                    accepted.append(rid in client.answers)
    assert accepted in ([], [False])
    monkeypatch.undo()
    async with running(settings) as client:
        assert (await client.call(m.GetTask, task_id(1))).task["state"] == "pending"


# ---- startup errors -----------------------------------------------------------------------------------


def main(settings: config.Config, capsys: pytest.CaptureFixture[str]) -> str:
    assert run.main(settings) == 1
    return capsys.readouterr().err


def test_data_directory_in_use_is_an_error(settings, capsys):
    disk = system.RealDisk(settings.node.data_dir)
    disk.lock()
    output = main(settings, capsys)
    disk.unlock()
    assert "in use" in output
    assert settings.node.data_dir in output


@pytest.mark.parametrize("field", ["listen", "metrics_listen"])
def test_address_in_use_is_an_error(settings, capsys, field):
    with run.addresses.open_listeners("x", getattr(settings.node, field))[0]:
        output = main(settings, capsys)
    assert f"node.{field}" in output
    assert "another broker" in output
    system.RealDisk(settings.node.data_dir).lock()  # The lock was released.


def test_uncreatable_data_directory_is_an_error(settings, capsys, tmp_path):
    (tmp_path / "data").write_text("a file")
    output = main(settings, capsys)
    assert "data_dir" in output
    assert "Traceback" not in output


def test_cluster_member_without_configured_peers_is_an_error(settings, capsys):
    members = {name: name.encode() * 8 for name in ("n1", "n2", "n3")}
    record = bootstrap.IdentityRecord("n1", members["n1"], b"c" * 16, members, is_formed=True)
    bootstrap._write(system.RealDisk(settings.node.data_dir), record)
    output = main(settings, capsys)
    assert "cluster.peers is empty, but n1 belongs to a cluster with n2 and n3" in output


def test_corrupt_store_is_an_error(settings, capsys):
    folder = Path(settings.node.data_dir)
    trio.run(_once, settings)
    (data,) = folder.glob("store/data.mdb")
    data.write_bytes(b"\x5a" * data.stat().st_size)
    output = main(settings, capsys)
    assert "data.mdb" in output or "store" in output
    assert "Traceback" not in output


def test_discarded_record_is_logged(settings):
    trio.run(_once, settings)
    (segment,) = Path(settings.node.data_dir).glob("raft/*.seg")
    with segment.open("ab") as file:
        file.write(b"the second sector of a record")
    with capture_logs() as events:
        trio.run(_once, settings)
    (repair,) = [event["repair"] for event in events if "repair" in event]
    assert segment.name in repair


async def _once(settings: config.Config) -> None:
    async with running(settings) as client:
        await client.call(m.SubmitTask, [task(1)])


async def test_idle_tick_is_slow_and_activity_speeds_it_up(autojump_clock, nursery):
    ticks: list[float] = []
    broker: Any = SimpleNamespace(
        tick=lambda: ticks.append(trio.current_time()),
        tick_delay_ms=lambda: IDLE_TICK_MS,
        request_tick=lambda: None,
        rate_limit_delay_ms=lambda: TICK_MS,
    )
    started_s = trio.current_time()
    nursery.start_soon(tick_loop, broker)
    await trio.sleep(0.6)
    assert ticks == pytest.approx([started_s + 0.25, started_s + 0.5])
    broker.request_tick()
    broker.request_tick()
    await trio.sleep(0.1)
    assert ticks[2:] == pytest.approx([started_s + 0.65])
    broker.tick_delay_ms = lambda: TICK_MS
    await trio.sleep(0.22)
    assert len(ticks) == 4, "the current wait keeps its original length"
    await trio.sleep(0.5)
    assert len(ticks) == 14


@pytest.mark.parametrize(("opens_ms", "times"), [(10, 4), (60, 0)])
async def test_rate_limits_advance_between_ticks(
    opens_ms: float, times: int, autojump_clock: trio.abc.Clock, nursery: trio.Nursery
) -> None:
    seen: list[str] = []
    broker: Any = SimpleNamespace(
        tick_delay_ms=lambda: TICK_MS,
        rate_limit_delay_ms=lambda: opens_ms,
        advance_rate_limits=lambda: seen.append("limits"),
        tick=lambda: seen.append("tick"),
    )
    nursery.start_soon(tick_loop, broker)
    await trio.sleep(1.5 * TICK_MS / 1000)
    nursery.cancel_scope.cancel()
    assert seen[: times + 1] == ["limits"] * times + ["tick"]


async def test_removed_node_reports_removal_instead_of_log_corruption(settings: config.Config, tmp_path: Path) -> None:
    disk = system.RealDisk(str(tmp_path))
    open_journal(disk, system.RealRandom(), applied_index=0).close()
    for file in (tmp_path / "raft").glob("term-*"):
        file.unlink()

    async def was_removed(logged_members: object) -> bool:
        return True

    process: Any = SimpleNamespace(
        config=settings,
        disk=disk,
        clock=system.RealClock(),
        random=system.RealRandom(),
        identity=SimpleNamespace(initial_members={}, is_joiner=False),
        peers=SimpleNamespace(was_removed=was_removed),
    )
    process._open_storage = lambda stack: BrokerProcess._open_storage(process, stack)
    process._quarantine = lambda damage: BrokerProcess._quarantine(process, damage)
    assert await BrokerProcess.serve_as_member(process)
