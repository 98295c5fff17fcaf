"""Benchmarks tq against other systems in one run on one machine. Run it with ``make bench-peers``.

Each system runs the same workload with the settings that suit it best. Requires redis-server, rabbitmq-server,
a C compiler, PostgreSQL, Restate's server from npm, and the packages in both requirements.txt files.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
from itertools import chain

from tests.tools.peers import calls, clusters, many_inputs, startup, tasks
from tests.tools.peers.backlog import measure as backlog
from tests.tools.peers.common import BENCHMARKS_PAGE, PERFORMANCE_PAGE, ROOT
from tests.tools.peers.coroutines import measure as coroutines
from tests.tools.peers.embedded import measure as embedded
from tests.tools.peers.python import is_optimized
from tests.tools.peers.steps import measure, restate
from tests.tools.peers.workflows import measure as workflows
from tests.tools.performance import readme
from tq.bench import report
from tq.bench.processes import interrupt_on_sigterm

PARTS = {
    "loopback": (clusters.loopback_table, "clusters on loopback", ("rabbitmq-server",)),
    "backlog": (backlog.table, "backlog on three nodes", ("rabbitmq-server",)),
    "zones": (clusters.zones_table, "clusters in zones", ("rabbitmq-server", "cc")),
    "tasks": (tasks.table, "peers", ("redis-server", "rabbitmq-server")),
    "asyncio": (coroutines.table, "peers on asyncio", ("redis-server",)),
    "workflows": (workflows.table, "peers with workflows", ("redis-server",)),
    "steps": (measure.table, "peers with steps", (str(restate.PROGRAM),)),
    "embedded": (embedded.table, "embedded peers", ()),
    "map": (many_inputs.table, "map", ()),
    "calls": (calls.table, "calls", ()),
    "startup": (startup.table, "startup", ()),
}
INTERNAL_TABLES = ("calls", "startup")


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.peers", description=(__doc__ or "").partition("\n\n")[2]
    )
    parser.add_argument("part", nargs="?", choices=PARTS, help="comparison to run (default: all)")
    parser.add_argument("--publish", action="store_true", help="update the tables in the documentation")
    parser.add_argument("--only", default="", help="measure only the systems whose name contains this text")
    parser.add_argument("--rounds", type=int, default=5, help="how often to measure each system (default: 5)")
    options = parser.parse_args()
    interrupt_on_sigterm()
    os.environ["PYTHONPATH"] = str(ROOT)  # The brokers must run this checkout, even if another tq is installed.
    selected = [PARTS[options.part]] if options.part else list(PARTS.values())
    for program in (program for _table, _mark, programs in selected for program in programs):
        if shutil.which(program) is None:
            print(f"{program} is not installed", file=sys.stderr)
            return 1
    for table, mark, _programs in selected:
        lines = []
        for line in chain(table(options.only, options.rounds), slow_python()):
            print(line, flush=True)
            lines.append(line)
        if options.publish:
            page = BENCHMARKS_PAGE if mark in INTERNAL_TABLES else PERFORMANCE_PAGE
            markers = (f"<!-- {mark}: begin (written by make bench-peers) -->", f"<!-- {mark}: end -->")
            report.write_between(page, "\n".join(lines), *markers)
            readme.update()
    return 0


def slow_python() -> list[str]:
    """Return a note for the report if this Python was built without optimizations."""
    if is_optimized(sys.executable):
        return []
    return ["", "Measured with a Python that was built without optimizations."]


if __name__ == "__main__":
    sys.exit(main())
