"""Compares the cost of each feature with the previous release, and prints a Markdown table.

Both releases run at the same time, each with its own cluster and default worker. They take turns for every row, so that
a change in the machine's speed affects both. A ratio is the median of the rounds' ratios. A first round warms up.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import geometric_mean, median

from tests.integration.upgrade.released import PREVIOUS, ROOT, install

HEADER = "| Operation | CPU time (µs) | CPU time ÷ previous | Wall time ÷ previous | Log entries | Requests |"


def start(stack, source, arguments):
    """Start the process that measures the tq in ``source``."""
    folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="tq-sweep-"))
    environ = {**os.environ, "PYTHONPATH": os.pathsep.join([str(source), str(ROOT)])}
    environ.pop("PYTHONDONTWRITEBYTECODE", None)
    command = [sys.executable, "-m", "tests.tools.sweep.measure", str(arguments.nodes), str(arguments.sync_ms)]
    pipe = subprocess.PIPE
    return stack.enter_context(subprocess.Popen(command, cwd=folder, env=environ, stdin=pipe, stdout=pipe, text=True))


def receive(process):
    return json.loads(process.stdout.readline() or sys.exit("the measurement failed"))


def measure_pair(processes, row, round_number):
    costs = {}
    for process in processes[:: -1 if round_number % 2 else 1]:
        print(row, file=process.stdin, flush=True)
        costs[process] = receive(process)
    return [costs[process] for process in processes]


def median_ratio(pairs, name):
    return median(current[name] / previous[name] for current, previous in pairs)


def format_row(row, pairs):
    def count(name):
        return " instead of ".join(f"{median(pair[side][name] for pair in pairs):.2f}" for side in (0, 1))

    cpu_us = 1e6 * median(current["cpu_s"] for current, _previous in pairs)
    ratios = [f"{median_ratio(pairs, name):.2f}" for name in ("cpu_s", "wall_s")]
    return f"| {' | '.join([row, f'{cpu_us:,.0f}', *ratios, count('entries'), count('requests')])} |"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--sync-ms", type=int, default=0, help="the shortest disk sync; needs a C compiler")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--only", default="", help="a regular expression that selects rows")
    arguments = parser.parse_args()
    with ExitStack() as stack:
        previous = install(Path(stack.enter_context(tempfile.TemporaryDirectory())), PREVIOUS.commit)
        processes = [start(stack, source, arguments) for source in (ROOT, previous)]
        rows, _same_rows = map(receive, processes)
        print(HEADER, "|---" * 6 + "|", sep="\n")
        ratios = []
        for row in filter(re.compile(arguments.only).search, rows):
            _warm_up, *pairs = [measure_pair(processes, row, number) for number in range(arguments.rounds + 1)]
            ratios.append(median_ratio(pairs, "cpu_s"))
            print(format_row(row, pairs), flush=True)
        print(f"\nThe geometric mean of the CPU ratios is {geometric_mean(ratios):.2f}.")


if __name__ == "__main__":
    main()
