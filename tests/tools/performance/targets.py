"""Runs the scenarios of ``tq bench`` that have a target, and lists each target beside its result."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator

import attrs

from tests.tools.peers.rounds import format_heading, format_row
from tq.bench import report, scenarios
from tq.bench.measurements import Measurement
from tq.bench.run import measure as run_scenarios

SCENARIOS_BY_NODES = {1: ("S1", "S1c", "S4", "S5", "S6"), 3: ("S1", "S1c", "limits", "tenants")}
SCALE = attrs.evolve(scenarios.FULL, seconds=5, work_seconds=15)
_FRAGMENTS = ("p50", "p99", "… ÷ baseline")
"""These labels continue the label of an earlier row."""


def measure() -> dict[int, list[Measurement]]:
    return {
        nodes: run_scenarios(names, attrs.evolve(SCALE, nodes=nodes), lambda line: print(line, file=sys.stderr))
        for nodes, names in SCENARIOS_BY_NODES.items()
    }


def format_table(results: dict[int, list[Measurement]]) -> Iterator[str]:
    yield from format_heading(["Scenario", "Nodes", "Measurement", "Result", "Target", "Outcome"])
    for nodes, measurements in results.items():
        for measurement in _complete_labels(measurements):
            if measurement.budget is not None:
                scenario, label, result, target, *_rest = report.format_row(measurement)
                outcome = "Met" if measurement.meets_budget else "**Missed**"
                yield format_row([scenario, str(nodes), label, result, target, outcome])


def _complete_labels(measurements: Iterable[Measurement]) -> Iterator[Measurement]:
    subject = ""
    for measurement in measurements:
        if measurement.what in _FRAGMENTS:
            yield attrs.evolve(measurement, what=f"{subject}, {measurement.what}".replace(", …", ""))
        else:
            subject = measurement.what.removesuffix(", p50")
            yield measurement
