"""The script behind ``make cluster``: runs the nodes of ``three.toml`` locally. See ``python -m cluster.up --help``.

Each node runs in its own session, writes to a log file and is tracked by a pid file, so it does not matter which
process started it. The foreground process only follows the logs. A killed node can be restarted from another terminal
(``cluster/faults.py``), and ``--down`` stops all nodes. Because pids are reused, a pid file is valid only if that
process is running with the node's configuration file.

The nodes are not child processes with pipes, because they would then block or die with the reader.
"""

from __future__ import annotations

import argparse
import errno
import fcntl
import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import BinaryIO

import psutil

from cluster import spec
from cluster.proxy_process import ProxyState
from cluster.spec import ClusterSpec
from tq import Client
from tq.bench.environment import without_identity
from tq.bench.processes import TQ_COMMAND, defer_signals
from tq.errors import ConfigError, TqError

STOP_SECONDS_MAX = 15.0  # a broker shuts down within 10 s
NOTICE_SECONDS = 30.0  # how often to report that there is still no leader
FOLLOWERS_SECONDS_MAX = 10.0  # how long to wait for the followers once there is a leader
POLL_SECONDS = 0.1
TAIL_LINES = 15
STATUS_TIMEOUT_SECONDS = 5.0


class ClusterError(Exception):
    """Raised when the cluster cannot be brought into the requested state."""


class DetachedProcess:
    """A process that outlives its parent. It is recognized by a unique command-line argument."""

    def __init__(self, name: str, argv: Sequence[str], mark: str, folder: Path) -> None:
        self.name = name
        self.log = folder / f"{name}.log"
        self._argv = list(argv)
        # This item of ``argv`` distinguishes the process from an unrelated one that has reused its pid.
        self._marker = mark
        self._pid_file = folder / f"{name}.pid"
        self._child: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int | None:
        """The process id, or None if the process is not running."""
        # Polling also reaps the child. Its command line, which is checked below, is briefly empty after it starts.
        if self._child is not None and self._child.poll() is None:
            return self._child.pid
        try:
            pid = int(self._pid_file.read_text())
            process = psutil.Process(pid)
            if process.status() != psutil.STATUS_ZOMBIE and self._marker in process.cmdline():
                return pid
        except FileNotFoundError, ValueError, psutil.NoSuchProcess, psutil.AccessDenied:
            return None
        return None

    def start(self) -> int:
        """Start the process and append its output to the log. Raises ClusterError if it is already running."""
        running = self.pid
        if running is not None:
            raise ClusterError(f"{self.name} is already running (pid {running})")
        # Delay Ctrl-C until the pid file is written, so that the new process can always be found and stopped.
        with self.log.open("ab") as log, defer_signals():
            self._child = subprocess.Popen(
                self._argv,
                env=without_identity(os.environ),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
            self._pid_file.write_text(f"{self._child.pid}\n")
        return self._child.pid

    def signal(self, number: int) -> bool:
        """Send a signal and return whether the process was running."""
        pid = self.pid
        if pid is None:
            return False
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            return False
        return True

    def wait_for_exit(self, seconds: float) -> bool:
        """Wait for the process to exit, up to a timeout."""
        end = time.perf_counter() + seconds
        while self.pid is not None:
            if time.perf_counter() > end:
                return False
            pause()
        return True

    def tail(self) -> str:
        if not self.log.exists():
            return f"{self.name} | (no log)"
        lines = self.log.read_text("utf-8", "replace").splitlines()[-TAIL_LINES:]
        return "\n".join(f"{self.name} | {line}" for line in lines)


class Node(DetachedProcess):
    """One broker of the cluster."""

    def __init__(self, cluster: ClusterSpec, id: str) -> None:
        config = str(cluster.config(id))
        # The configuration file's path is unique, so it is also the argument by which the process is recognized.
        super().__init__(id, [*TQ_COMMAND, "broker", "--config", config], config, cluster.folder)
        self.spec = cluster.node(id)

    def check_ports(self) -> None:
        """Raise ClusterError if another program has the node's ports. Its health would be mistaken for the node's."""
        for address in (self.spec.listen, self.spec.peer_listen, self.spec.metrics_listen):
            host, _, port = address.rpartition(":")
            try:
                socket.create_server((host, int(port))).close()
            except (OSError, ValueError) as error:  # The broker reports all other errors when it starts.
                if isinstance(error, OSError) and error.errno == errno.EADDRINUSE:
                    raise ClusterError(
                        f"cannot start {self.name}: {address} is already in use. Stop `tq dev`, or whichever program "
                        "listens there, and try again"
                    ) from None

    def role(self) -> str | None:
        """Return "leader", "follower" or "candidate", or None if the node is not serving."""
        connection = http.client.HTTPConnection(self.spec.metrics_listen, timeout=1)
        try:
            connection.request("GET", "/health/ready")
            response = connection.getresponse()
            body = json.loads(response.read())
            return str(body["role"]) if response.status == 200 else None
        except OSError, http.client.HTTPException:
            return None
        finally:
            connection.close()


class Cluster:
    """All nodes of a local cluster, and the optional proxy used to partition them (``cluster/proxy_process.py``)."""

    def __init__(self, cluster: ClusterSpec) -> None:
        self.spec = cluster
        self.nodes = [Node(cluster, node.id) for node in cluster.nodes]
        self.proxy_state = ProxyState.for_cluster(cluster)
        # The state file's path is unique, so it also identifies the proxy process. "links" is that process's name.
        state_path = str(self.proxy_state.path)
        self.proxy = DetachedProcess(
            "links", [sys.executable, "-m", "cluster.proxy_process", state_path], state_path, cluster.folder
        )

    def node(self, name: str) -> Node:
        """Return the node with this id, or the leader for ``leader``. Raises ConfigError or ClusterError."""
        if name != "leader":
            # ``spec.node`` raises ConfigError for an unknown id.
            return next(node for node in self.nodes if node.name == self.spec.node(name).id)
        leaders = [node for node in self.nodes if node.pid is not None and node.role() == "leader"]
        if len(leaders) != 1:
            raise ClusterError("the cluster has no leader at the moment. Specify a node id, or try again")
        return leaders[0]

    @property
    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.pid is not None]

    def start(self, *, with_proxy: bool) -> list[Node]:
        """Start the nodes that are not running, and return them."""
        with self._start_lock():
            running = self.running
            missing = [node for node in self.nodes if node not in running]
            for node in missing:
                node.check_ports()
            if not running:
                self._prepare(with_proxy)
            elif self.proxy_state.is_enabled and self.proxy.pid is None:
                raise ClusterError("the proxy between the nodes has exited. Run `make cluster-down` first")
            for node in missing:
                node.start()
            return missing

    def _prepare(self, with_proxy: bool) -> None:
        """Prepare a fresh start: kill any leftover proxy, delete the old logs, and write the nodes' configuration
        files.

        If ``with_proxy`` is true, first start the proxy that can partition the nodes, and route their traffic through
        it.
        """
        self.proxy.signal(signal.SIGKILL)
        for managed in (*self.nodes, self.proxy):
            managed.log.unlink(missing_ok=True)
        routes = None
        if with_proxy:
            self.proxy_state.request_routes(self.spec)
            self.proxy.start()
            while (routes := self.proxy_state.read_routes()) is None:
                if self.proxy.pid is None:
                    raise ClusterError(f"the proxy between the nodes has exited:\n{self.proxy.tail()}")
                pause()
        else:
            self.proxy_state.delete()
        spec.write(self.spec, routes)

    def wait_for_leader(self) -> Node:
        """Wait until the cluster has a leader, and return that node.

        The followers get up to ``FOLLOWERS_SECONDS_MAX`` to become ready too. A slow machine can need minutes, so
        there is no other time limit. Raises ClusterError if a node exits.
        """
        noticed_at = leaderless_at = time.perf_counter()
        while True:
            roles = {node.name: node.role() for node in self.nodes}
            for node in self.nodes:
                if node.pid is None:
                    logs = "\n".join(each.tail() for each in sorted(self.nodes, key=lambda each: each is node))
                    raise ClusterError(f"{node.name} exited during startup. Log output:\n{logs}")
            leader = next((node for node in self.nodes if roles[node.name] == "leader"), None)
            now = time.perf_counter()
            if leader is None:
                leaderless_at = now
                if now - noticed_at > NOTICE_SECONDS:
                    noticed_at = now
                    log_status(f"still waiting for a leader. The nodes are running, and log to {self.spec.folder}")
            elif all(roles.values()) or now - leaderless_at > FOLLOWERS_SECONDS_MAX:
                return leader
            pause()

    def stop(self) -> list[str]:
        """Stop the nodes and the proxy with SIGTERM, then with SIGKILL if needed.

        Return the names of the nodes that were running.
        """
        running = [managed for managed in (*self.nodes, self.proxy) if managed.pid is not None]
        try:
            for managed in running:
                # A node that was frozen with SIGSTOP cannot handle SIGTERM, so resume it first.
                managed.signal(signal.SIGCONT)
                managed.signal(signal.SIGTERM)
            for managed in running:
                if not managed.wait_for_exit(STOP_SECONDS_MAX):
                    log_status(f"{managed.name} did not exit within {STOP_SECONDS_MAX:g} s, sending SIGKILL")
        finally:
            for managed in running:
                managed.signal(signal.SIGKILL)
        return [managed.name for managed in running if managed is not self.proxy]

    @contextmanager
    def _start_lock(self) -> Iterator[None]:
        """Hold a lock that prevents other processes from starting this cluster's nodes."""
        self.spec.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with open(self.spec.folder / "up.lock", "w") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            yield


# ---- the command -----------------------------------------------------------------------------------------


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m cluster.up", description="Start the nodes of a cluster on this machine, and show their logs."
    )
    parser.add_argument("--file", type=Path, default=spec.DEFAULT_FILE, help="cluster definition (default: three.toml)")
    parser.add_argument(
        "--links",
        action="store_true",
        help="connect the nodes through a proxy, so that `cluster.faults cut` can partition them",
    )
    how = parser.add_mutually_exclusive_group()
    how.add_argument("--background", action="store_true", help="return when a leader is elected")
    how.add_argument("--down", action="store_true", help="stop all nodes")
    options = parser.parse_args(argv)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _interrupt)
    try:
        cluster = Cluster(spec.read(options.file))
        if options.down:
            return down(cluster)
        return background(cluster, options.links) if options.background else foreground(cluster, options.links)
    except (ClusterError, ConfigError) as error:
        print(f"cluster: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130


def background(cluster: Cluster, with_proxy: bool) -> int:
    """Start the stopped nodes, wait for a leader, print their status and return 0, leaving them running.

    If the start fails or is interrupted, the nodes that this call started are killed. ``with_proxy`` connects the nodes
    through the proxy that can partition them.
    """
    started = cluster.start(with_proxy=with_proxy)
    try:
        leader = cluster.wait_for_leader()
    except ClusterError, KeyboardInterrupt:
        _kill(started)
        # No node is left, so stop the proxy too.
        if not cluster.running:
            cluster.stop()
        raise
    for node in cluster.nodes:
        how = "started" if node in started else "already running"
        waits = "" if node.role() is not None else "; not ready yet, see its log"
        log_status(f"{node.name} {how} (pid {node.pid}), clients at {node.spec.listen}, log {node.log}{waits}")
    _print_addresses(cluster, leader)
    return 0


def down(cluster: Cluster) -> int:
    """Stop all nodes, print which ones were running, and return the exit code 0."""
    stopped = cluster.stop()
    log_status(
        f"stopped {', '.join(stopped)}. The data remains in {cluster.spec.folder}"
        if stopped
        else "no nodes are running"
    )
    return 0


def foreground(cluster: Cluster, with_proxy: bool) -> int:
    """Start the cluster and print its logs until Ctrl-C or until all nodes have exited, and then stop it.

    ``with_proxy`` connects the nodes through the proxy that can partition them. Raises ClusterError if a node is
    already running.
    """
    if cluster.running:
        names = ", ".join(f"{node.name} (pid {node.pid})" for node in cluster.running)
        raise ClusterError(
            f"the cluster is already running: {names}. Stop it with `make cluster-down`, or start its stopped nodes "
            "with `make cluster-up`"
        )
    cluster.start(with_proxy=with_proxy)
    stop_following = threading.Event()
    follower = threading.Thread(target=follow_logs, args=(cluster.nodes, stop_following), daemon=True)
    follower.start()
    try:
        try:
            leader = cluster.wait_for_leader()
        except ClusterError as error:
            # The logs are already on the screen, so remove their copy from the message.
            raise ClusterError(str(error).partition(" Log output:")[0] + " See the log above") from None
        _print_addresses(cluster, leader)
        log_status("press Ctrl-C to stop all nodes")
        _watch(cluster)
        log_status("all nodes have exited")
        return 0
    except KeyboardInterrupt:
        log_status("stopping")
        return 0
    finally:
        cluster.stop()
        stop_following.set()
        follower.join()


def follow_logs(nodes: Sequence[Node], until: threading.Event) -> None:
    """Print the nodes' log files as they grow, until the event ``until`` is set. Each line is prefixed with its node's
    name.
    """
    files: dict[str, BinaryIO] = {}
    partial_lines = {node.name: b"" for node in nodes}
    is_last = False
    while not is_last:
        is_last = until.wait(POLL_SECONDS)  # read once more after the stop event
        for node in nodes:
            if node.name not in files and node.log.exists():
                files[node.name] = node.log.open("rb")
            if node.name in files:
                *lines, partial_lines[node.name] = (partial_lines[node.name] + files[node.name].read()).split(b"\n")
                for line in lines:
                    print(f"{node.name} | {line.decode('utf-8', 'replace')}", flush=True)
    for file in files.values():
        file.close()


def _watch(cluster: Cluster) -> None:
    """Report nodes that exit or restart, until no node is running."""
    alive = {node.name for node in cluster.running}
    while alive:
        pause()
        running_now = {node.name for node in cluster.running}
        for name in sorted(alive - running_now):
            if running_now:
                log_status(
                    f"{name} has exited, and the other nodes are still running. Restart it with `make cluster-up`"
                )
        for name in sorted(running_now - alive):
            log_status(f"{name} is running again")
        alive = running_now


def _print_addresses(cluster: Cluster, leader: Node) -> None:
    log_status(f"{leader.name} is the leader. Connect clients and workers with --brokers {cluster.spec.addresses}")
    page = find_web_url(cluster.spec.addresses)
    if page:
        log_status(f"web UI at {page}")


def find_web_url(brokers: str) -> str:
    """Return the web UI URL (``page`` in a node's status) of one node, or "" if no reachable node has one."""
    try:
        with Client(brokers, timeout=STATUS_TIMEOUT_SECONDS) as client:
            nodes = client.cluster_status()["nodes"]
    except TqError:
        return ""
    return next((str(node["page"]) for node in nodes if node.get("page")), "")


def _kill(nodes: Sequence[Node]) -> None:
    for node in nodes:
        node.signal(signal.SIGKILL)


def _interrupt(_signal: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt


def pause() -> None:
    """Sleep for one polling interval."""
    threading.Event().wait(POLL_SECONDS)


def log_status(text: str) -> None:
    print(f"cluster | {text}", flush=True)


if __name__ == "__main__":
    sys.exit(main())
