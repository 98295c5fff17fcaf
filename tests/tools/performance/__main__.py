"""Measures the capacity curve and the steady state, and updates the performance page and the README.

Run it with ``make bench-docs`` on an idle machine. Five rounds take about 12 minutes.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterable
from pathlib import Path

from tests.tools.peers.common import PERFORMANCE_PAGE, ROOT
from tests.tools.performance import capacity, chart, steady
from tq.bench import host_info, report
from tq.bench.processes import interrupt_on_sigterm


def write_table(page: Path, name: str, lines: Iterable[str]) -> None:
    markers = f"<!-- {name}: begin (written by make bench-docs) -->", f"<!-- {name}: end -->"
    report.write_between(page, "\n".join(lines), *markers)


def describe_run(round_count: int) -> list[str]:
    with tempfile.TemporaryDirectory() as folder:
        hardware, _load, software, disk = host_info.gather(Path(folder)).format_lines()
    return ["", f"{round_count} rounds · {hardware} · {disk} ·", software]


def publish_curves(curves: capacity.Curves, footer: list[str]) -> None:
    for page in (PERFORMANCE_PAGE, ROOT / "README.md"):
        write_table(page, "summary", capacity.format_summary(curves))
    write_table(PERFORMANCE_PAGE, "capacity", [*capacity.format_curves(curves), *footer])
    PERFORMANCE_PAGE.with_name("capacity.svg").write_text("\n".join(chart.draw(curves)) + "\n", "utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.performance", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="how often to measure each figure (default: 5)")
    round_count = parser.parse_args().rounds
    interrupt_on_sigterm()
    footer = describe_run(round_count)
    publish_curves(capacity.measure(round_count), footer)
    write_table(PERFORMANCE_PAGE, "steady", [*steady.format_table(steady.measure(round_count)), *footer])


if __name__ == "__main__":
    main()
