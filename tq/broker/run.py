"""The main loop of a broker: its parts, started top to bottom, stopped bottom to top.

SIGTERM or SIGINT: peers are told (GOAWAY), what is in flight is answered, the store is checkpointed, and the
process ends with 0. A second one ends the waiting, not the checkpoint. A broken invariant, a failed sync or damaged
data end it at once with a message and 1; nothing is acknowledged after that.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Generator
from contextlib import ExitStack
from functools import partial
from socket import socket
from typing import Any

import structlog
import trio

from tq import limits, revision
from tq.auth.permissions import ALL_QUEUES, Permission, QueueScope
from tq.broker.authn.admin_key_file import AdminKeyFile
from tq.broker.bootstrap_responder import BootstrapResponder
from tq.broker.broker import Broker, send_nowhere
from tq.broker.cluster_member import ELECTION_MS, new_node
from tq.broker.core import periodic
from tq.broker.core.address_book import AddressBook
from tq.broker.core.background import ThreadRunner
from tq.broker.core.principal import Principal
from tq.broker.leader.disk_watch import DiskReserve
from tq.broker.offline import rebuild
from tq.broker.replica.snapshot_install import find_unfinished_load
from tq.broker.server import addresses, health, listen
from tq.broker.server.certificates import CertificateMonitor
from tq.broker.server.config_warnings import config_warnings
from tq.broker.server.connection_limits import ConnectionLimits, process_budget, raise_open_file_limit
from tq.broker.server.peers import PeerNetwork
from tq.broker.server.sd_notify import SystemdNotifier
from tq.broker.server.tls import ClientTls
from tq.broker.server.web_launcher import WebLauncher
from tq.broker.stats.prometheus import render_metrics
from tq.config import Config, read_secret
from tq.errors import ConfigError, DataDamaged, StorageFailed, TqError
from tq.model.enums import join_names
from tq.observability import log_setup
from tq.observability.metrics import CONTENT_TYPE
from tq.raft import driver
from tq.raft.log.damage_messages import describe_peer_conflict
from tq.raft.log.recovery import has_journal
from tq.raft.log.sync import new_sync
from tq.raft.membership import bootstrap as identities
from tq.raft.membership.bootstrap import Identity
from tq.raft.node import Node
from tq.raft.snapshots import open_pending_snapshot
from tq.store.lmdb_store import LmdbStore
from tq.system import RealClock, RealDisk, RealRandom
from tq.version import VERSION

STORE_DIRECTORY = "store"
SIGNALS = (signal.SIGTERM, signal.SIGINT)
AsyncWait = Callable[[], Awaitable[object]]
LAST_SIGNALS_S = 0.01
OBSTACLE_POLL_S = 0.5  # how often a waiting node checks whether it has a new obstacle to log


def main(config: Config) -> int:
    """Run a broker until it is told to stop. Returns the exit code; what went wrong is on standard error."""
    log_setup.configure(config.log.level, config.log.format)
    raise_open_file_limit()
    failures: list[TqError] = []
    try:
        while trio.run(serve, config):
            reset_removed_node(config)
    except* TqError as group:
        failures = list(_flatten_errors(group))
    for number in SIGNALS:
        signal.signal(number, signal.SIG_IGN)  # all is done: whoever is impatient now must not change the exit code
    for message in dict.fromkeys(
        error.message for error in failures
    ):  # each client's request may have met the same one
        print(f"tq broker: {message}", file=sys.stderr)
    return 1 if failures else 0


def reset_removed_node(config: Config) -> None:
    """The node was removed from its cluster: it puts its files aside, and can be added again. Raises StorageFailed."""
    disk = open_disk(config.node.data_dir, may_be_remote=True)
    try:
        record = identities.read_identity(disk)
        _, aside = rebuild.begin(disk, RealRandom(), config.node.id, None if record is None else record.cluster_id)
    except OSError as error:
        raise StorageFailed(
            f'cannot move the old files in node.data_dir = "{config.node.data_dir}" aside: {error.strerror or error}'
        ) from error
    finally:
        disk.unlock()
    structlog.get_logger("tq.broker").warning(
        "this node was removed from the cluster. It moved its old files aside and is restarting as a new node",
        node=config.node.id,
        files=aside,
    )


async def serve(config: Config) -> bool:
    """The broker, from its files to its sockets and back. Returns whether it is to ``begin_anew``.

    Raises:
        ConfigError: an address or the data directory cannot be used; another broker has it.
        StorageFailed, DataDamaged: of the disk; nothing that it concerns was acknowledged.
    """
    clock, random = RealClock(), RealRandom()
    config = addresses.resolve_auto_settings(config)
    for doubt in config_warnings(config):
        structlog.get_logger("tq.broker").warning("configuration problem", reason=doubt, node=config.node.id)
    tls = addresses.load_client_tls(config)
    with ExitStack() as stack:
        disk = open_disk(config.node.data_dir, may_be_remote=config.storage.remote_disk == "allow")
        stack.callback(disk.unlock)
        DiskReserve(disk).adjust(
            disk.free_bytes(), disk.reserved_bytes, is_tight=True
        )  # a full disk has no room for a mark
        ids = [entry.id for entry in config.cluster.peers]
        shares = process_budget(config.limits.connections_max, max(0, len(ids) - 1))
        room = ConnectionLimits(shares.clients, shares.handshakes, config.limits.connections_address_max)
        rebuild.resume(disk, random)
        identity = Identity(
            disk, random, node_id=config.node.id, peers=ids, has_journal=has_journal(disk),
            may_bootstrap=config.cluster.bootstrap == "true", waits_for_contact=True,
        )  # fmt: skip

        def listeners(field: str, address: str) -> list[socket]:
            return [stack.enter_context(listener) for listener in addresses.open_listeners(field, address)]

        clients = listeners("node.listen", config.node.listen)
        metrics = listeners("node.metrics_listen", config.node.metrics_listen)
        near = addresses.open_unix_listener(disk.root)
        if near is not None:
            clients.append(near)
            stack.callback(addresses.close_unix_listener, near)
        page = WebLauncher(
            config,
            None if near is None else str(near.getsockname()),
            lambda: identity.cluster_id,
            structlog.get_logger("tq.broker").bind(node=config.node.id),
        )
        stack.callback(page.close)
        peers, others = None, []
        if len(ids) > 1:
            addresses.check_peer_tls(config)
            peers = PeerNetwork(config, identity, read_secret(config.cluster.secret_file), clock, random)
            others = listeners("node.peer_listen", config.node.peer_listen)
        was_removed = False
        process = BrokerProcess(config, disk, identity, peers, clients, room, tls, clock, random, page)
        with trio.open_signal_receiver(*SIGNALS) as signals:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_handle_stop_signals, signals, process)
                nursery.start_soon(process.systemd.run)
                nursery.start_soon(process.certificates.run)
                nursery.start_soon(page.serve)
                nursery.start_soon(_handle_sighup, process)
                visitors = health.HealthConnections(shares.health)
                for listener in metrics:
                    nursery.start_soon(health.serve_health, listener, process.endpoints, visitors)
                if peers is not None:
                    nursery.start_soon(peers.run, *others)
                    await process.wait_for_cluster(peers)
                while identity.is_formed and not (was_removed or process.stopping.is_set()):
                    was_removed = await process.serve_as_member()
                nursery.cancel_scope.cancel()
            with trio.move_on_after(LAST_SIGNALS_S):
                await _handle_stop_signals(
                    signals, process
                )  # those that came with the end: trio would raise them again
        return was_removed and not process.stopping.is_set()


class BrokerProcess:
    """What stays the same from the first moment of a broker to its last, and what it does one after the other."""

    def __init__(
        self, config: Config, disk: RealDisk, identity: Identity, peers: PeerNetwork | None, clients: list[socket], room: ConnectionLimits,
        tls: ClientTls | None, clock: RealClock, random: RealRandom, page: WebLauncher,
    ) -> None:  # fmt: skip
        self.config = config
        self.disk = disk
        self.identity = identity
        self.peers = peers
        self.clients = clients
        self.connection_limits = room
        self.tls = tls
        self.clock = clock
        self.random = random
        self.web_launcher = page
        self.admin_file = AdminKeyFile(config)
        self.revision = revision.begin()
        self.systemd = SystemdNotifier()
        self.stopping = trio.Event()
        self.is_stop_forced = False  # somebody does not want to wait for its peers
        self.is_plaintext_exposed = tls is None and addresses.is_exposed("node.listen", config.node.listen)
        self.certificates = CertificateMonitor(config, tls, peers, clock)
        self.endpoints = health.HealthEndpoints(_bootstrap_routes(identity), tls, self._visible_queues_without_broker)
        self._log = structlog.get_logger("tq.broker").bind(node=config.node.id)

    def listener_status(self) -> dict[str, Any]:
        """What operators should know of the ways in: in words, and for metrics."""
        warnings = self.certificates.warnings()
        if self.is_plaintext_exposed:
            warnings.append(addresses.PLAINTEXT_WARNING)
        return {
            "warnings": warnings,
            "is_overheard": self.is_plaintext_exposed,
            "certificate_ends_s": self.certificates.expiry_times_s,
            "page": self.web_launcher.address,
            "revision": self.revision(),
        }

    async def wait_for_cluster(self, peers: PeerNetwork) -> None:
        """Until the group is formed, or it is told to stop. Clients are told how far that is."""
        if self.identity.is_formed:
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._end_contact_wait)
            await self._reject_clients_until(peers, peers.wait_until_formed, lambda: self.identity.bootstrap_obstacle)
            nursery.cancel_scope.cancel()

    async def _end_contact_wait(self) -> None:
        await trio.sleep(limits.BOOTSTRAP_WAIT_MS / 1000)
        self.identity.end_contact_wait()

    def _describe_conflict(self, node: Node) -> str | None:
        """Return why the node must not serve although it has a cluster, or None."""
        peers = self.identity.find_conflicting_peers(node.membership.members)
        return describe_peer_conflict(self.config.node.id, peers) if peers else None

    async def _wait_for_conflict(self, node: Node, *, exists: bool) -> None:
        """Wait until a conflict with another cluster exists, or until none does."""
        while (self._describe_conflict(node) is not None) != exists:
            changed = trio.Event()
            self.identity.on_conflict_change = changed.set
            await changed.wait()

    async def _log_obstacles(self, obstacle: Callable[[], str | None]) -> None:
        logged = None
        while True:
            await trio.sleep(OBSTACLE_POLL_S)
            if not self.identity.is_waiting_to_join and (reason := obstacle()) not in (None, logged):
                self._log.warning("this node cannot accept tasks", reason=reason)
                logged = reason

    async def _reject_clients_until(
        self, peers: PeerNetwork, until: AsyncWait, obstacle: Callable[[], str | None]
    ) -> None:
        """Reject clients with the reason until ``until`` returns or shutdown is requested."""
        waiting = BootstrapResponder(
            self.config,
            self.clock,
            lambda: self.identity.missing_founders,
            peers.statistics,
            self.admin_file.keys,
            self.revision,
            lambda: self.identity.is_waiting_to_join,
            lambda: peers.leader_address,
            obstacle,
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(listen.accept_clients, waiting, self.clients, nursery, self.connection_limits, self.tls)
            nursery.start_soon(self._log_obstacles, obstacle)
            await _wait_for_either(until, self.stopping.wait)
            waiting.close()
            nursery.cancel_scope.cancel()

    async def serve_as_member(self) -> bool:
        """Serve as a member until shutdown is requested, or its peers turn out to belong to another cluster.

        Returns True, without having served, if the node was removed from its cluster.
        """
        config = self.config
        with ExitStack() as stack:
            store = LmdbStore.open(self.disk, STORE_DIRECTORY, self.clock, needs_copy_support=self.peers is not None)
            stack.callback(store.close)
            await _finish_installation(self.disk, store)
            sync = new_sync(config.storage.sync, self.clock)
            try:
                node = new_node(
                    config, self.identity, self.disk, self.clock, self.random, sync, store.checkpointed_index
                )
            except DataDamaged:
                if self.peers is not None and await self.peers.was_removed([]):
                    return True  # its data do not count any more
                raise
            stack.callback(node.close)
            others = [id for id in node.membership.members if id != config.node.id]
            if self.peers is None and others:
                raise ConfigError(
                    f"cluster.peers is empty, but {config.node.id} belongs to a cluster with {join_names(others)}. List "
                    "all members in cluster.peers, including this node, and set cluster.secret_file to the cluster's "
                    "secret"
                )
            if self.peers is not None:
                roster = AddressBook(config, node)
                if await self.peers.was_removed(entry for entry in roster.nodes if entry.id in roster.peer_ids):
                    return True
                if node.membership.is_only_voter:
                    await self.peers.check_alone()
                elif self.identity.find_peers_to_check(node.membership.members):
                    await self.peers.wait_for_first_attempts()
                if self._describe_conflict(node) is not None:
                    resolved = partial(self._wait_for_conflict, node, exists=False)
                    await self._reject_clients_until(self.peers, resolved, partial(self._describe_conflict, node))
                    return False
            broker = self._new_broker(store, node)
            broker.status.listener_status = self.listener_status
            broker.leadership.disk_watch.set_reserve(DiskReserve(self.disk))
            if self.peers is not None:
                self.peers.attach(node, broker)
                stack.callback(self.peers.detach)
            stack.callback(broker.replica.snapshots.close)
            stack.callback(broker.authenticator.password_checker.close)
            stack.callback(broker.replica.backups.close)
            _freeze_garbage()
            self._log.info(
                "broker started",
                version=VERSION,
                listen=config.node.listen,
                connections_max=self.connection_limits.clients_max,
                metrics=config.node.metrics_listen,
                web_ui=self.web_launcher.description,
                data=config.node.data_dir,
                applied=broker.applied_index,
            )
            if self.is_plaintext_exposed:
                self._log.warning(addresses.PLAINTEXT_WARNING)
            if self.disk.file_system == "tmpfs":
                self._log.warning(
                    "the data directory is in memory (tmpfs) and is lost when the machine restarts. Move it to a disk"
                )
            if self.disk.is_remote:
                self._log.warning(
                    "the data directory is on a network file system, so accepted tasks may be lost. Move it to a "
                    "local disk",
                    type=self.disk.file_system,
                )
            stack.callback(self._detach_broker)
            self.endpoints.routes.update(_broker_routes(broker))
            self.endpoints.visible_queues = lambda key: _visible_queues(broker.authenticator.authenticate_http(key))
            async with trio.open_nursery() as nursery:
                before_turn = self.systemd.watch(node, broker.before_turn)
                nursery.start_soon(driver.run, node, before_turn, broker.on_committed, broker.on_role, broker.on_reads)
                nursery.start_soon(_tick_loop, broker)
                accepting = trio.CancelScope()
                nursery.start_soon(_accept, accepting, broker, self.clients, nursery, self.connection_limits, self.tls)
                await _wait_for_either(self.stopping.wait, partial(self._wait_for_conflict, node, exists=True))
                accepting.cancel()
                self._log.info("broker stopping", connections=len(broker.connections))
                await _shut_down(broker, lambda: self.is_stop_forced)
                nursery.cancel_scope.cancel()
            broker.replica.checkpoint()
            self._log.info("broker stopped", applied=broker.applied_index)
        return False

    def _detach_broker(self) -> None:
        """Answer health checks and the service manager as before there was a broker."""
        self.systemd.unwatch()
        self.endpoints.routes.clear()
        self.endpoints.routes.update(_bootstrap_routes(self.identity))
        self.endpoints.visible_queues = self._visible_queues_without_broker

    def _visible_queues_without_broker(self, _key: object) -> QueueScope | None:
        return None if self.config.requires_api_keys else ALL_QUEUES

    def _new_broker(self, store: LmdbStore, node: Node) -> Broker:
        cluster_id = self.identity.cluster_id
        assert cluster_id is not None
        send = send_nowhere if self.peers is None else self.peers.table.send
        return Broker(
            self.config, store, node, self.disk, self.clock, self.random, cluster_id, send, new_background=ThreadRunner,
            admin_keys=self.admin_file.keys, secrets=() if self.peers is None else self.peers.secrets,
        )  # fmt: skip


async def _finish_installation(disk: RealDisk, store: LmdbStore) -> None:
    """Of a snapshot that was cut short. What is long runs on a thread: this process must look alive meanwhile."""
    pending = await trio.to_thread.run_sync(open_pending_snapshot, disk)
    filling = find_unfinished_load(pending, store)
    if filling is not None:
        await trio.to_thread.run_sync(filling.run)
        store.adopt(filling.intake)
    if pending is not None:
        pending.close()


def open_disk(data_dir: str, *, may_be_remote: bool = False) -> RealDisk:
    """The data directory, locked for this process."""
    try:
        disk = RealDisk(data_dir, may_be_remote=may_be_remote)
        disk.lock()
    except BlockingIOError as error:
        raise ConfigError(
            f'node.data_dir = "{data_dir}" is in use by another broker. Stop that broker, or use another directory'
        ) from error
    except OSError as error:
        raise StorageFailed(f'cannot use node.data_dir = "{data_dir}": {error.strerror}') from error
    return disk


async def _tick_loop(broker: Broker) -> None:
    while True:
        wait_ms = broker.tick_delay_ms()
        if wait_ms > periodic.TICK_MS:
            stirred = trio.Event()
            broker.request_tick = stirred.set
            with trio.move_on_after(wait_ms / 1000):
                await stirred.wait()
        if wait_ms <= periodic.TICK_MS or stirred.is_set():
            await _sleep_until_tick(broker)
        broker.tick()


async def _sleep_until_tick(broker: Broker) -> None:
    """For PERIOD_MS. Only limits that open meanwhile do not wait for the next look."""
    left_ms: float = periodic.TICK_MS
    while (wait_ms := broker.rate_limit_delay_ms()) < left_ms:
        await trio.sleep(wait_ms / 1000)
        broker.advance_rate_limits()
        left_ms -= wait_ms
    await trio.sleep(left_ms / 1000)


async def _accept(
    scope: trio.CancelScope,
    broker: Broker,
    listeners: list[socket],
    nursery: trio.Nursery,
    room: ConnectionLimits,
    tls: ClientTls | None,
) -> None:
    with scope:
        await listen.accept_clients(broker, listeners, nursery, room, tls)


async def _handle_stop_signals(signals: AsyncIterator[int], process: BrokerProcess) -> None:
    async for _signal in signals:
        process.is_stop_forced = process.stopping.is_set()
        process.stopping.set()


async def _handle_sighup(process: BrokerProcess) -> None:
    """SIGHUP: its terminal was closed, and it stops, unless nohup started it. Else
    somebody has new certificates for it."""
    has_terminal = signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN and _has_terminal()
    with trio.open_signal_receiver(signal.SIGHUP) as signals:
        async for _signal in signals:
            if has_terminal and not _has_terminal():
                process.stopping.set()
            await process.certificates.reload_if_changed()


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True


async def _wait_for_either(first: AsyncWait, second: AsyncWait) -> None:
    """Until one of them returns."""

    async def run(wait: AsyncWait) -> None:
        await wait()
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run, first)
        nursery.start_soon(run, second)


async def _shut_down(broker: Broker, is_hurried: Callable[[], bool]) -> None:
    """Another leads, and nothing is in flight any more; but not longer than an election and GRACEFUL_STOP_MS."""
    if broker.leadership.transfer.try_start("this broker is stopping"):
        with trio.move_on_after(ELECTION_MS[broker.config.cluster.profile][1] / 1000):
            # Clients are told whom to ask then. If all others go as well, nobody is waited for.
            while (
                broker.router.reachable and broker.node.leader_id in (None, broker.config.node.id) and not is_hurried()
            ):
                await trio.sleep(0.005)
    broker.stop()
    with trio.move_on_after(limits.GRACEFUL_STOP_MS / 1000):
        asked = -1
        while not is_hurried() and not (
            broker.is_idle and asked == broker.request_count
        ):  # more may have been on its way
            asked = broker.request_count
            await trio.sleep(0.01)


def _flatten_errors(group: BaseExceptionGroup[TqError]) -> list[TqError]:
    found: list[TqError] = []
    for error in group.exceptions:
        found.extend(_flatten_errors(error) if isinstance(error, BaseExceptionGroup) else [error])
    return found


def _freeze_garbage() -> None:
    """What is alive now lives as long as the process: keep the collector from walking it again and again."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 20, 100)


def _visible_queues(visitor: Principal) -> QueueScope | None:
    """As ``Pages.sees`` has it."""
    return visitor.queues if visitor.permissions & Permission.READ else None


def _bootstrap_routes(identity: Identity) -> health.Routes:
    """Until the group is formed."""
    return {
        "/health/live": lambda _seen: health.json_response(200, {"live": True}),
        "/health/ready": lambda _seen: health.json_response(
            503, {"ready": False, "waits_for": identity.missing_founders}
        ),
    }


def _broker_routes(broker: Broker) -> health.Routes:
    def metrics(seen: QueueScope) -> Generator[None, None, health.HttpResponse]:
        return 200, CONTENT_TYPE, (yield from render_metrics(broker.statistics, broker.status, broker.leadership, seen))

    def ready(_seen: QueueScope) -> health.HttpResponse:
        status = 200 if broker.is_ready else 503
        return health.json_response(
            status, {"ready": status == 200, "role": broker.node.role.name.lower(), "leader": broker.node.leader_id}
        )

    return {
        "/metrics": metrics,
        "/health/live": lambda _seen: health.json_response(200, {"live": True}),
        "/health/ready": ready,
    }
