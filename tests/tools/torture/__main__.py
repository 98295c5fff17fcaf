"""``python -m tests.tools.torture --nodes N --minutes M --seed S``, behind ``make torture NODES=N MINUTES=M``."""

from __future__ import annotations

import argparse
import sys

from tests.system.hosts.network import why_not
from tests.tools.torture.run import main
from tq.bench.processes import interrupt_on_sigterm

parser = argparse.ArgumentParser(prog="python -m tests.tools.torture", description=__doc__)
parser.add_argument("--minutes", type=float, default=5.0, help="how long clients and faults go on")
parser.add_argument("--seed", type=int, default=None, help="of an earlier run, to draw the same faults and tasks")
parser.add_argument("--nodes", type=int, choices=(1, 3, 5, 7), default=1, help="of the cluster")
parser.add_argument("--profile", choices=("default", "fast"), default="fast", help="cluster.profile of several nodes")
parser.add_argument(
    "--hosts", action="store_true", help="a host in a network of its own for each process, TLS and keys"
)
options = parser.parse_args()
if options.hosts and (reason := why_not()) is not None:
    parser.error(f"--hosts: {reason}")
interrupt_on_sigterm()
sys.exit(main(options.minutes * 60, options.seed, options.nodes, options.profile, on_hosts=options.hosts))
