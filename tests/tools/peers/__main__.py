"""Benchmarks tq against other systems in one run on one machine. Run it with ``make bench-peers``.

Each system runs the same workload with the settings that suit it best. Requires redis-server, rabbitmq-server and
the packages in requirements.txt. Some unpublished parts also need a C compiler, PostgreSQL, Restate's server from npm,
or the packages in coroutines/requirements.txt.
"""

import argparse
import os
import shutil
import sys
from itertools import chain

from tests.tools.peers import clusters, many_inputs, startup, tasks
from tests.tools.peers.backlog import measure as backlog
from tests.tools.peers.common import PERFORMANCE_PAGE, PUBLISHED, ROOT
from tests.tools.peers.coroutines import measure as coroutines
from tests.tools.peers.embedded import measure as embedded
from tests.tools.peers.python import is_optimized
from tests.tools.peers.steps import measure, restate
from tests.tools.peers.workflows import measure as workflows
from tests.tools.performance import readme
from tq.bench import report
from tq.devserver.processes import interrupt_on_sigterm

PARTS = {
    "loopback": (clusters.loopback_table, ("rabbitmq-server",)),
    "backlog": (backlog.table, ("rabbitmq-server",)),
    "zones": (clusters.zones_table, ("rabbitmq-server", "cc")),
    "tasks": (tasks.table, ("redis-server", "rabbitmq-server")),
    "asyncio": (coroutines.table, ("redis-server",)),
    "workflows": (workflows.table, ("redis-server",)),
    "steps": (measure.table, (str(restate.PROGRAM),)),
    "embedded": (embedded.table, ()),
    "map": (many_inputs.table, ()),
    "startup": (startup.table, ("redis-server",)),
}
"""Each part's function, and the programs that it needs."""


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.peers", description=(__doc__ or "").partition("\n\n")[2]
    )
    parser.add_argument("part", nargs="?", choices=PARTS, help="comparison to run (default: the published ones)")
    parser.add_argument("--publish", action="store_true", help="update the performance page")
    parser.add_argument("--only", default="", help="measure only the systems whose name contains this text")
    parser.add_argument("--rounds", type=int, default=5, help="how often to measure each system (default: 5)")
    options = parser.parse_args()
    interrupt_on_sigterm()
    os.environ["PYTHONPATH"] = str(ROOT)  # The brokers must run this checkout, even if another tq is installed.
    selected = {name: PARTS[name] for name in ([options.part] if options.part else PUBLISHED)}
    for program in (program for _table, programs in selected.values() for program in programs):
        if shutil.which(program) is None:
            print(f"{program} is not installed", file=sys.stderr)
            return 1
    for name, (table, _programs) in selected.items():
        lines = []
        for line in chain(table(options.only, options.rounds), slow_python()):
            print(line, flush=True)
            lines.append(line)
        if options.publish and (mark := PUBLISHED.get(name)):
            markers = (f"<!-- {mark}: begin (written by make bench-peers) -->", f"<!-- {mark}: end -->")
            report.write_between(PERFORMANCE_PAGE, "\n".join(lines), *markers)
            readme.update()
    return 0


def slow_python() -> list[str]:
    """Return a note for the report if this Python was built without optimizations."""
    if is_optimized(sys.executable):
        return []
    return ["", "Measured with a Python that was built without optimizations."]


if __name__ == "__main__":
    sys.exit(main())
