"""Measures the capacity curve and the steady state, and updates the performance page and the README.

Run it with ``make bench-docs`` on an idle machine. With five rounds, it takes up to 35 minutes.
"""

import argparse
from collections.abc import Iterable
from functools import partial

from tests.tools.peers.common import PERFORMANCE_PAGE
from tests.tools.performance import capacity, chart, readme, steady
from tests.tools.performance.common import describe_run
from tq.bench import report
from tq.devserver.processes import interrupt_on_sigterm


def write_table(name: str, lines: Iterable[str]) -> None:
    markers = f"<!-- {name}: begin (written by make bench-docs) -->", f"<!-- {name}: end -->"
    report.write_between(PERFORMANCE_PAGE, "\n".join(lines), *markers)


def publish_capacity(round_count: int) -> None:
    footer = describe_run(round_count)
    curves = capacity.measure(round_count)
    print(*capacity.format_curves(curves), sep="\n")
    PERFORMANCE_PAGE.with_name("capacity.svg").write_text("\n".join(chart.draw(curves)) + "\n", "utf-8")
    confirmed = {
        name: capacity.confirm(curve, partial(capacity.measure_with_retention, name)) for name, curve in curves.items()
    }
    write_table("summary", [*capacity.format_summary(confirmed), *footer])


def publish_steady_state(round_count: int) -> None:
    footer = describe_run(round_count)
    write_table("steady", [*steady.format_table(steady.measure(round_count)), *footer])


PARTS = {"capacity": publish_capacity, "steady": publish_steady_state}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.performance", description=__doc__)
    parser.add_argument("part", nargs="?", choices=PARTS, help="measurement to run (default: all)")
    parser.add_argument("--rounds", type=int, default=5, help="how often to measure each figure (default: 5)")
    options = parser.parse_args()
    interrupt_on_sigterm()
    for name in [options.part] if options.part else PARTS:
        PARTS[name](options.rounds)
        readme.update()


if __name__ == "__main__":
    main()
