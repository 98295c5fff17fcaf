"""One process that simulates many workers, and prints their combined state as a JSON line twice a second.

Each worker runs tq's own ``WorkerCore`` and ``AddressRotation``, with the real timeouts and backoff. ``FleetWorker``
mirrors the loops around them in ``tq/worker/driver.py``, ``tq/worker/session/heartbeats.py`` and
``tq/net/find_leader.py``, so change it when those change.
"""

import argparse
import gc
import json
import time
from collections import Counter

import attrs
import trio
from sockets import Connection, Loop, create_context, sleep

from tq import portability
from tq.errors import NotLeader, SessionLost, TqError, from_wire
from tq.model.enums import RELEASE
from tq.net.options import ConnectionOptions
from tq.protocol import messages as m
from tq.protocol.addresses import AddressRotation, backoff_ms, format_address
from tq.protocol.peer import CONNECT_TIMEOUT_MS, HELLO_REPLY_TIMEOUT_MS, ConnectionLost
from tq.system import RealClock, RealRandom
from tq.worker.core import WorkerCore
from tq.worker.handlers import Handlers
from tq.worker.session.heartbeats import SessionSnapshot, request_timeout_s
from tq.worker.settings import WorkerSettings

QUEUE, EMPTY_QUEUE = "fleet", "empty"
HOLD = "storm.hold"
REPORT_S = 0.5
FEATURES = ["nodes", "moves"]
TIMEOUTS_S = (CONNECT_TIMEOUT_MS / 1000, HELLO_REPLY_TIMEOUT_MS / 1000)
CLOCK, RANDOM = RealClock(), RealRandom()

HANDLERS = Handlers()


@HANDLERS.handler(HOLD)
async def hold(payload, ctx) -> None:
    """Keep the lease forever. Only the real workers run this handler."""
    await trio.sleep_forever()


class Fleet:
    """The state that the workers of this process share."""

    def __init__(self, brokers: str) -> None:
        access = ConnectionOptions(brokers)
        self.addresses, self.auth = access.addresses, access.read_auth()
        self.loop = Loop()
        self.context = create_context()
        self.events: Counter[str] = Counter()
        self.workers: list[FleetWorker] = []

    def start_workers(self, options: argparse.Namespace):
        started_s = time.monotonic()
        for position in range(options.count):
            yield from sleep(started_s + options.ramp * position / options.count - time.monotonic())
            number = options.first + position
            host = number % options.hosts
            self.workers.append(FleetWorker(self, f"fleet-{number}", f"127.1.{host // 250}.{host % 250 + 1}"))
            self.loop.start(self.workers[-1].keep_connected())

    def report(self):
        while True:
            yield from sleep(REPORT_S)
            state = {
                "brokers": Counter(worker.broker for worker in self.workers),
                "holding": sum(bool(worker.core.attempts.leased) for worker in self.workers),
                "oldest_renewal_s": min((worker.renewed_s for worker in self.workers), default=0.0),
                "events": self.events,
            }
            print(json.dumps(state), flush=True)


class FleetWorker:
    """A worker with two slots. One holds a task forever, and a claim waits for the other."""

    def __init__(self, fleet: Fleet, name: str, source: str) -> None:
        settings = WorkerSettings(name, [QUEUE, EMPTY_QUEUE], 2, 1_000, {}, has_multiple_brokers=True, prefetch_max=0)
        self.core = WorkerCore(settings, HANDLERS, CLOCK, RANDOM)
        self.renewed_s = 0.0
        self.broker = "offline"
        self._fleet = fleet
        self._name = name
        self._source = source
        self._addresses = AddressRotation(fleet.addresses)
        self._found_leader = None
        self._has_heartbeats = False

    def _open(self, connection: Connection, address, features, timeouts_s):
        return connection.open(self._fleet.context, address, (self._name, self._fleet.auth, features), *timeouts_s)

    def keep_connected(self):
        core, failures = self.core, 0
        while True:
            successes = core.success_count
            try:
                with Connection(self._source) as connection:
                    yield from self._serve(connection, self._addresses.next_address())
            except (ConnectionLost, TqError) as error:
                self._fleet.events[f"main connection: {error}"] += 1
            if self.broker != "offline":
                self.broker = "offline"
                core.on_disconnected()
            leader, self._found_leader = self._found_leader, None
            if leader is not None and core.is_moving:
                self._addresses.move_to(leader, CLOCK.monotonic_ms())
                failures = 0
                continue
            failures = 1 if core.success_count > successes else failures + 1
            hint, core.leader_hint = core.leader_hint, None
            self._addresses.prefer(hint, CLOCK.monotonic_ms())
            yield from sleep(backoff_ms(failures, RANDOM.below(1 << 16)) / 1000)

    def _serve(self, connection: Connection, address):
        core = self.core
        hello = yield from self._open(connection, address, FEATURES, TIMEOUTS_S)
        self._addresses.admit(hello, address, CLOCK.monotonic_ms())
        core.on_connected(hello)
        self.broker = format_address(address)
        while True:
            core.attempts.to_start.clear()
            while core.attempts.to_stop:
                core.on_finished(core.attempts.to_stop.pop(), (RELEASE, None))
            connection.send([self._limit_claim(message) for message in core.step()])
            while core.log_events:
                self._fleet.events[core.log_events.pop()[0]] += 1
            if core.should_reconnect:
                return
            if core.session is not None and not self._has_heartbeats:
                self._has_heartbeats = True
                self._fleet.loop.start(self._send_heartbeats())
            for message in (yield from connection.read(core.wake_ms() / 1000 + 0.001)):
                core.on_message(message)
                if isinstance(message, m.Nodes):
                    self._addresses.learn(message, hello.cluster_id)
                elif type(message).__name__ == "Forwarded":
                    self._fleet.loop.start(self._find_leader(message.leader, address, core.statistics.connections))

    def _limit_claim(self, message):
        """Change a claim so that this worker gets exactly one task."""
        if not isinstance(message, m.ClaimTask):
            return message
        return attrs.evolve(message, queues=[EMPTY_QUEUE if self.core.attempts.leased else QUEUE], max_n=1)

    def _find_leader(self, advertised, current, connection_count: int):
        for address in self._addresses.leader_candidates(advertised, current, CLOCK.monotonic_ms()):
            try:
                with Connection(self._source) as connection:
                    hello = yield from self._open(connection, address, [], TIMEOUTS_S)
            except (ConnectionLost, TqError) as error:
                self._fleet.events[f"search for the leader: {error}"] += 1
                continue
            if "leader" in hello.features:
                if self.broker != "offline" and self.core.statistics.connections == connection_count:
                    self._found_leader = address
                    self.core.move()
                return

    def _send_heartbeats(self):
        registration, addresses, failures = self.core.registration, AddressRotation(self._fleet.addresses), 0
        snapshot = SessionSnapshot(b"", registration.lease_ms, registration.heartbeat_ms, [], [])
        timeout_s = request_timeout_s(snapshot, len(addresses))
        while True:
            is_new_connection = True
            try:
                with Connection(self._source) as connection:
                    yield from self._open(connection, addresses.next_address(), [], (timeout_s, timeout_s))
                    while True:
                        yield from self._send_heartbeat(connection, timeout_s)
                        is_new_connection, failures = False, 0
                        yield from sleep(registration.heartbeat_ms / 1000)
            except (ConnectionLost, TqError) as error:
                self._fleet.events[f"heartbeat connection: {error}"] += 1
                if isinstance(error, NotLeader):
                    addresses.prefer(error.leader, CLOCK.monotonic_ms())
            if is_new_connection:
                failures += 1
                yield from sleep(backoff_ms(failures, RANDOM.below(1 << 16)) / 1000)

    def _send_heartbeat(self, connection: Connection, timeout_s: float):
        core, session = self.core, self.core.session
        if session is None:
            return
        leases = [[attempt.id, attempt.fence] for attempt in core.attempts.leased.values()]
        reply = (yield from connection.request(m.Heartbeat(1, session, leases, {}), timeout_s))[0]
        if isinstance(reply, m.HeartbeatReply):
            self.renewed_s = time.monotonic()
            core.on_heartbeat_reply(session, reply)
        elif not isinstance(reply, m.ErrorReply):
            raise ConnectionLost("the broker is shutting down")
        elif isinstance(error := from_wire(reply.error), SessionLost):
            core.on_session_lost(session)
        else:
            raise error


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--brokers", required=True)
    for name in ("first", "count", "hosts"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--ramp", type=float, required=True)
    options = parser.parse_args()
    portability.raise_open_file_limit()
    gc.set_threshold(50_000, 20, 100)  # A real worker does not pause to scan the objects of a thousand others.
    fleet = Fleet(options.brokers)
    fleet.loop.start(fleet.report())
    fleet.loop.start(fleet.start_workers(options))
    fleet.loop.run()


if __name__ == "__main__":
    main()
