"""Runs the fault-injection test with real processes. Run it with ``make torture NODES=N MINUTES=M``."""

import argparse
import sys

from tests.system.hosts.network import skip_reason
from tests.tools.torture.run import main
from tq.devserver.processes import interrupt_on_sigterm

parser = argparse.ArgumentParser(prog="python -m tests.tools.torture", description=__doc__)
parser.add_argument("--minutes", type=float, default=5.0, help="how long to run clients and inject faults")
parser.add_argument("--seed", type=int, default=None, help="an earlier run's seed, to repeat its faults and tasks")
parser.add_argument("--nodes", type=int, choices=(1, 3, 5, 7), default=1, help="the number of nodes")
parser.add_argument("--profile", choices=("default", "fast"), default="fast", help="the value of cluster.profile")
parser.add_argument("--hosts", action="store_true", help="run each process on a simulated host, with TLS and API keys")
parser.add_argument("--fixed-members", action="store_true", help="do not add, remove, corrupt or rebuild nodes")
parser.add_argument("--upgrade-from", metavar="COMMIT", help="start with this release (0.15.0 or later), and upgrade")
options = parser.parse_args()
if options.hosts and (reason := skip_reason()) is not None:
    parser.error(f"--hosts: {reason}")
interrupt_on_sigterm()
sys.exit(
    main(
        options.minutes * 60,
        options.seed,
        options.nodes,
        options.profile,
        on_hosts=options.hosts,
        changes_members=not options.fixed_members,
        upgrade_from=options.upgrade_from,
    )
)
