"""Measures the capacity curve, the steady state and the targets, and updates the manual and the README.

Run it with ``make bench-docs`` on an idle machine. With five rounds, it takes about 35 minutes.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from tests.tools.peers.common import BENCHMARKS_PAGE, PERFORMANCE_PAGE
from tests.tools.performance import capacity, chart, readme, steady, targets
from tests.tools.performance.common import describe_run
from tq.bench import report
from tq.bench.processes import interrupt_on_sigterm


def write_table(name: str, lines: Iterable[str], page: Path = PERFORMANCE_PAGE) -> None:
    markers = f"<!-- {name}: begin (written by make bench-docs) -->", f"<!-- {name}: end -->"
    report.write_between(page, "\n".join(lines), *markers)


def publish_capacity(round_count: int) -> None:
    footer = describe_run(round_count)
    curves = capacity.measure(round_count)
    write_table("capacity", [*capacity.format_curves(curves), *footer])
    PERFORMANCE_PAGE.with_name("capacity.svg").write_text("\n".join(chart.draw(curves)) + "\n", "utf-8")
    confirmed = {
        name: capacity.confirm(curve, partial(capacity.measure_with_retention, name)) for name, curve in curves.items()
    }
    write_table("summary", capacity.format_summary(curves, confirmed))


def publish_steady_state(round_count: int) -> None:
    footer = describe_run(round_count)
    write_table("steady", [*steady.format_table(steady.measure(round_count)), *footer])


def publish_targets(_round_count: int) -> None:
    """Run each scenario once, as ``tq bench`` does."""
    footer = describe_run(1)
    write_table("targets", [*targets.format_table(targets.measure()), *footer], BENCHMARKS_PAGE)


PARTS = {"capacity": publish_capacity, "steady": publish_steady_state, "targets": publish_targets}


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
