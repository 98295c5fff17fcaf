"""The script behind ``make cluster``: runs the nodes of ``three.toml`` locally. See ``python -m cluster.up --help``.

One process supervises the nodes, as in ``tq dev --nodes 3`` (``supervisor.py``). It holds a lock on a file in the
cluster's directory, which contains its process ID. ``--background`` starts that process in its own session.
"""

import argparse
import fcntl
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from cluster import spec
from cluster.spec import ClusterSpec
from cluster.supervisor import POLL_S, log_status, send_command, supervise
from tq.errors import ConfigError

TAIL_LINES = 45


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
    try:
        cluster = spec.read(options.file)
        if options.down:
            down(cluster)
        elif options.background:
            background(cluster, ["--file", str(options.file), *(["--links"] if options.links else [])])
        else:
            foreground(cluster, has_proxy=options.links)
    except ConfigError as error:
        print(f"cluster: {error.message}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


def foreground(cluster: ClusterSpec, *, has_proxy: bool) -> None:
    """Run the cluster and print its logs until a signal arrives. Raises ConfigError if it cannot start."""
    if (pid := find_supervisor(cluster)) is not None:
        raise ConfigError(
            f"the cluster is already running (pid {pid}). Stop it with `make cluster-down`, or start its stopped nodes "
            "with `make cluster-up`"
        )
    cluster.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with cluster.lock.open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        lock.truncate(0)
        print(os.getpid(), file=lock, flush=True)
        try:
            supervise(cluster, has_proxy=has_proxy)
        finally:
            lock.truncate(0)


def background(cluster: ClusterSpec, arguments: Sequence[str]) -> None:
    """Start the cluster or its stopped nodes, and wait for a leader. ``arguments`` are those of a foreground run."""
    child = None
    if find_supervisor(cluster) is None:
        cluster.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with cluster.log.open("wb") as log:
            command = [sys.executable, "-m", "cluster.up", *arguments]
            child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
    try:
        # The supervisor accepts commands once the nodes are ready, which can take minutes on a slow machine.
        while not _is_ready(cluster):
            if find_supervisor(cluster) is None and (child is None or child.poll() is not None):
                tail = cluster.log.read_text("utf-8", "replace").splitlines()[-TAIL_LINES:] if child else []
                raise ConfigError("\n".join(["the cluster has stopped during its start", *tail]))
            threading.Event().wait(POLL_S)
    except KeyboardInterrupt:
        if child is not None:
            child.terminate()
        raise
    log_status(f"the nodes have started, and log to {cluster.log}" if child else send_command(cluster, "start all"))
    for line in send_command(cluster, "status").splitlines():
        log_status(line)


def down(cluster: ClusterSpec) -> None:
    """Stop the supervisor, which first stops all nodes."""
    if (pid := find_supervisor(cluster)) is None:
        log_status("no nodes are running")
        return
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
    while find_supervisor(cluster) == pid:
        threading.Event().wait(POLL_S)
    log_status(f"stopped all nodes. The data remains in {cluster.folder}")


def find_supervisor(cluster: ClusterSpec) -> int | None:
    """Return the ID of the process that is running the cluster. An ID without the lock may have been reused."""
    with suppress(FileNotFoundError), cluster.lock.open() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return int(lock.read() or 0) or None
    return None


def _is_ready(cluster: ClusterSpec) -> bool:
    try:
        send_command(cluster, "ping")
    except ConfigError:
        return False
    return True


if __name__ == "__main__":
    sys.exit(main())
