"""Starts a fleet of stand-in workers of a large application, and measures how long other submissions wait meanwhile.

Each stand-in replays a real worker's registration, schedules and first claim under its own session ID, and then pings
once a second. It uses plain text, runs no tasks and never reconnects after HELLO. All processes share this machine.
``large_app.py`` defines the application. The exit status is 0 if there is no election and no other submission takes a
second.

The fleet has its own process, so that it cannot block the submitter. The report includes how late the submitter woke
from its pauses. If that is a large part of the longest delay, the machine was too busy for a valid measurement.
"""

import argparse
import asyncio
import multiprocessing
import os
import resource
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

from tq.bench.host_info import read_cpu_seconds, read_memory_mb
from tq.bench.measurements import summarize_latencies
from tq.bench.testbed import BenchCluster
from tq.devserver.processes import interrupt_on_sigterm
from tq.errors import from_wire
from tq.protocol import messages as m
from tq.protocol.codec import REPLY_BIT, decode, encode
from tq.protocol.frames import HEADER_BYTES

LENGTH_BYTES = HEADER_BYTES - 1
SECONDS_MAX = 90
DELAY_TARGET_MS = 1_000
PAUSE_S = 0.02
RETRY_S = 0.5
PING = encode(m.Ping(1_000))
SETTINGS = {"leases": {"session_ms": 600_000}}  # The stand-ins send no heartbeats.

Frames = dict[int, bytes]
"""A worker's first frame of each message type."""


async def read_frame(reader: asyncio.StreamReader) -> bytes:
    length = await reader.readexactly(LENGTH_BYTES)
    return length + await reader.readexactly(int.from_bytes(length))


async def connect(address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, port = address.split(":")
    return await asyncio.open_connection(host, port)


async def greet(address: str, hello: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect and complete HELLO. Retry as a worker does, because the broker limits the rate of new connections."""
    while True:
        reader, writer = await connect(address)
        writer.write(hello)
        with suppress(EOFError, ConnectionError):
            if (await read_frame(reader))[LENGTH_BYTES] == m.HelloReply.TYPE:
                return reader, writer
        writer.close()
        await asyncio.sleep(RETRY_S)


async def record_worker(cluster: BenchCluster) -> Frames:
    """Run a real worker through a proxy until it claims tasks."""
    frames: Frames = {}

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(EOFError, OSError):
            while frame := await read_frame(reader):
                frames.setdefault(frame[LENGTH_BYTES], frame)
                writer.write(frame)

    async def proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        replies, requests = await connect(cluster.broker.address)
        await asyncio.gather(forward(reader, requests), forward(replies, writer))

    async with await asyncio.start_server(proxy, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        worker = cluster.sandbox.worker(address, f"{__package__}.large_app", path=[Path(__file__).parents[3]])
        worker.start()
        while not frames.keys() >= {m.ClaimTask.TYPE, m.DeclareCrons.TYPE}:
            assert worker.alive, worker.tail()
            await asyncio.sleep(0.05)
        await asyncio.to_thread(worker.stop)
    return frames


async def run_workers(address: str, frames: Frames, size: int, within_s: float) -> None:
    """Start the stand-ins at regular intervals, and return when all of them have sent a claim."""
    registration = decode(m.RegisterWorker.TYPE, frames[m.RegisterWorker.TYPE][HEADER_BYTES:])
    assert isinstance(registration, m.RegisterWorker)
    started: set[bytes] = set()

    async def run_worker(delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        session = os.urandom(len(registration.session))
        reader, writer = await greet(address, frames[m.Hello.TYPE])

        async def request(frame: bytes) -> None:
            writer.write(frame.replace(registration.session, session))
            while (reply := await read_frame(reader))[LENGTH_BYTES] != frame[LENGTH_BYTES] | REPLY_BIT:
                if isinstance(message := decode(reply[LENGTH_BYTES], reply[HEADER_BYTES:]), m.ErrorReply):
                    raise from_wire(message.error)  # An election ends the run in this way.

        with closing(writer):
            for kind in (m.RegisterWorker, m.DeclareCrons):
                await request(frames[kind.TYPE])
            writer.write(frames[m.ClaimTask.TYPE].replace(registration.session, session))
            await request(PING)
            started.add(session)
            while len(started) < size:
                await asyncio.sleep(1)
                await request(PING)

    await asyncio.gather(*[run_worker(within_s * number / size) for number in range(size)])


def run_fleet(address: str, frames: Frames, size: int, within_s: float) -> None:
    asyncio.run(asyncio.wait_for(run_workers(address, frames, size, within_s), SECONDS_MAX))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.storm.fleet_start", description=__doc__)
    parser.add_argument("--workers", type=int, default=1_000)
    parser.add_argument("--nodes", type=int, choices=(1, 3, 5), default=3)
    parser.add_argument("--within", type=float, default=5, help="seconds within which all workers connect")
    options = parser.parse_args()
    interrupt_on_sigterm()
    _soft, descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors_max, descriptors_max))
    with (
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process,
        BenchCluster(options.nodes, settings=SETTINGS) as cluster,
    ):
        process.submit(os.getpid).result()  # The process starts before the measurement does.
        frames = asyncio.run(asyncio.wait_for(record_worker(cluster), SECONDS_MAX))
        leader, term = cluster.broker.pid, cluster.client.stats()["raft"]["term"]
        started_s, cpu_s, durations, memory_mb = time.monotonic(), read_cpu_seconds(leader), [], 0.0
        late_s = 0.0
        fleet = process.submit(run_fleet, cluster.broker.address, frames, options.workers, options.within)
        while not fleet.done():
            sent_s = time.monotonic()
            cluster.client.submit("unrelated", request_timeout=SECONDS_MAX)
            durations.append(time.monotonic() - sent_s)
            memory_mb = max(memory_mb, read_memory_mb(leader)[0])
            wake_s = time.monotonic() + PAUSE_S
            time.sleep(PAUSE_S)
            late_s = max(late_s, time.monotonic() - wake_s)
        fleet.result()
        seconds, cpu_s = time.monotonic() - started_s, read_cpu_seconds(leader) - cpu_s
        elections = cluster.client.stats()["raft"]["term"] - term
    latency = summarize_latencies(durations)
    print(f"{options.workers:,} workers started in {seconds:.0f} s, with {elections} elections")
    print(f"leader: {1000 * cpu_s / options.workers:.1f} ms of CPU time per worker, at most {memory_mb:.0f} MB")
    print(f"other submissions: p50 {latency.p50_ms:.0f} ms, longest {latency.max_ms:.0f} ms")
    print(f"machine: the submitter woke at most {1000 * late_s:.0f} ms late")
    return 1 if elections or latency.max_ms >= DELAY_TARGET_MS else 0


if __name__ == "__main__":
    sys.exit(main())
