"""Fault injection for the nodes of ``make cluster``, for example ``python -m cluster.faults kill leader``."""

from __future__ import annotations

import argparse
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from cluster import spec
from cluster.up import STOP_SECONDS_MAX, Cluster, ClusterError, Node, log_status
from tq.errors import ConfigError


def kill(cluster: Cluster, node: Node) -> str:
    """Kill the node with SIGKILL."""
    _signal(node, signal.SIGKILL)
    node.wait_for_exit(STOP_SECONDS_MAX)
    return "killed with SIGKILL"


def stop(cluster: Cluster, node: Node) -> str:
    """Stop the node gracefully with SIGTERM."""
    _signal(node, signal.SIGTERM)
    if not node.wait_for_exit(STOP_SECONDS_MAX):
        raise ClusterError(f"{node.name} did not exit within {STOP_SECONDS_MAX:g} s")
    return "stopped"


def start(cluster: Cluster, node: Node) -> str:
    """Start a stopped node."""
    return f"started (pid {node.start()})"


def pause(cluster: Cluster, node: Node) -> str:
    """Freeze the node with SIGSTOP, like a machine that is swapping."""
    _signal(node, signal.SIGSTOP)
    return "paused"


def resume(cluster: Cluster, node: Node) -> str:
    """Resume a paused node."""
    _signal(node, signal.SIGCONT)
    return "resumed"


def cut(cluster: Cluster, node: Node) -> str:
    """Partition the node from the other nodes. Clients can still reach it."""
    _set_partitioned(cluster, node, True)
    return "partitioned from the other nodes"


def heal(cluster: Cluster, node: Node) -> str:
    """Reconnect a partitioned node."""
    _set_partitioned(cluster, node, False)
    return "reconnected"


FAULTS: Mapping[str, Callable[[Cluster, Node], str]] = {
    fault.__name__: fault for fault in (kill, stop, start, pause, resume, cut, heal)
}


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m cluster.faults",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        description="Inject a fault into a node of the cluster that `make cluster` started.",
        epilog="\n".join(f"{name:<7} {fault.__doc__}" for name, fault in FAULTS.items()),
    )
    parser.add_argument("fault", choices=list(FAULTS))
    parser.add_argument("node", help="a node id such as n1, or `leader` for the current leader")
    parser.add_argument("--file", type=Path, default=spec.DEFAULT_FILE, help="cluster definition (default: three.toml)")
    options = parser.parse_args(argv)
    try:
        cluster = Cluster(spec.read(options.file))
        node = cluster.node(options.node)
        log_status(f"{node.name} {FAULTS[options.fault](cluster, node)}")
    except (ClusterError, ConfigError) as error:
        print(f"cluster: {error}", file=sys.stderr)
        return 1
    return 0


def _signal(node: Node, number: int) -> None:
    if not node.signal(number):
        raise ClusterError(f"{node.name} is not running. Start it with `python -m cluster.faults start {node.name}`")


def _set_partitioned(cluster: Cluster, node: Node, is_cut: bool) -> None:
    """Partition a node from its peers if ``is_cut`` is true, and otherwise reconnect it.

    The proxy between the nodes implements partitions, so this raises ClusterError if that proxy is not running.
    """
    if not cluster.proxy_state.is_enabled:
        raise ClusterError(
            "cannot partition nodes that are connected directly. Start the cluster with `make cluster LINKS=1`"
        )
    if cluster.proxy.pid is None:
        raise ClusterError(
            "the proxy between the nodes has exited. Run `make cluster-down`, then `make cluster LINKS=1`"
        )
    cluster.proxy_state.set_partitioned(node.name, is_cut)


if __name__ == "__main__":
    sys.exit(main())
