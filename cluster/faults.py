"""Fault injection for the nodes of ``make cluster``, for example ``python -m cluster.faults kill leader``."""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from cluster import spec
from cluster.supervisor import log_status, send_command
from tq.errors import ConfigError

FAULTS = {
    "kill": "Kill the node with SIGKILL.",
    "stop": "Stop the node gracefully with SIGTERM.",
    "start": "Start a stopped node.",
    "pause": "Freeze the node with SIGSTOP, like a machine that is swapping.",
    "resume": "Resume a paused node.",
    "cut": "Partition the node from the other nodes. Clients can still reach it.",
    "heal": "Reconnect a partitioned node.",
}


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m cluster.faults",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        description="Inject a fault into a node of the cluster that `make cluster` started.",
        epilog="\n".join(f"{name:<7} {text}" for name, text in FAULTS.items()),
    )
    parser.add_argument("fault", choices=list(FAULTS))
    parser.add_argument("node", help="a node id such as n1, or `leader` for the current leader")
    parser.add_argument("--file", type=Path, default=spec.DEFAULT_FILE, help="cluster definition (default: three.toml)")
    options = parser.parse_args(argv)
    try:
        log_status(send_command(spec.read(options.file), f"{options.fault} {options.node}"))
    except ConfigError as error:
        print(f"cluster: {error.message}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
