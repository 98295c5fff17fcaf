"""Formats benchmark results as text, JSON and Markdown tables."""

import json
from collections.abc import Sequence
from pathlib import Path

import attrs

from tq.bench.host_info import HostInfo
from tq.bench.measurements import Measurement, format_figure

BEGIN = "<!-- bench: begin (written by make bench) -->"
END = "<!-- bench: end -->"
BEGIN_NODES = "<!-- bench of {nodes} nodes: begin (written by make bench NODES={nodes}) -->"
END_NODES = "<!-- bench of {nodes} nodes: end -->"
BEGIN_SCENARIO = "<!-- bench {scenario}: begin (written by tq bench {scenario} --output) -->"
END_SCENARIO = "<!-- bench {scenario}: end -->"
HEADER = ("scenario", "measurement", "result", "target", "verdict", "other CPU", "note")


def format_row(measurement: Measurement) -> tuple[str, ...]:
    """Return a measurement's table cells, in the order of ``HEADER``."""
    verdict = {True: "met", False: "MISSED", None: ""}[measurement.meets_budget]
    sign = "≥" if measurement.better == "higher" else "≤"
    budget = (
        "" if measurement.budget is None else f"{sign} {format_figure(measurement.budget)} {measurement.unit}".rstrip()
    )
    value = "–" if measurement.value is None else f"{format_figure(measurement.value)} {measurement.unit}".rstrip()
    baseline, other_processes_percent = measurement.without, measurement.others
    if baseline is not None:
        value += f" (baseline {format_figure(baseline)})"
    background_load = (
        "" if other_processes_percent is None or measurement.value is None else f"{other_processes_percent:.0f} %"
    )
    return (measurement.scenario, measurement.what, value, budget, verdict, background_load, measurement.note)


def format_rows(measurements: Sequence[Measurement]) -> list[tuple[str, ...]]:
    return [format_row(measurement) for measurement in measurements]


def format_text(host: HostInfo, measurements: Sequence[Measurement]) -> str:
    """Return the machine's description followed by the results as an aligned text table."""
    rows = [HEADER, *format_rows(measurements)]
    widths = [max(len(row[column]) for row in rows) for column in range(len(HEADER))]
    body = ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]
    return "\n".join([*host.format_lines(), "", *body])


def format_markdown(host: HostInfo, measurements: Sequence[Measurement]) -> str:
    """Format the headline results for the documentation, without targets and background load."""
    head = ["| Measurement | Result |", "|---|---|"]
    body = [
        f"| {measurement.what} | {format_row(measurement)[HEADER.index('result')]} |"
        for measurement in measurements
        if measurement.is_headline and measurement.value is not None
    ]
    hardware, _background_load, software, _disk_latency = host.format_lines()
    return "\n".join([*head, *body, "", hardware, software])


def format_json(host: HostInfo, measurements: Sequence[Measurement]) -> str:
    """Return the results as JSON. Each measurement gains ``kept``, which tells whether it met its target."""
    measured = [{**attrs.asdict(measurement), "kept": measurement.meets_budget} for measurement in measurements]
    return json.dumps({"facts": attrs.asdict(host), "lines": measured}, indent=2)


def get_markers(nodes: int = 1, scenario: str = "") -> tuple[str, str]:
    """Return the begin and end markers of this cluster size's main table, or of a scenario's separate table."""
    if scenario:
        arguments = scenario if nodes == 1 else f"{scenario} --nodes {nodes}"
        return BEGIN_SCENARIO.format(scenario=arguments), END_SCENARIO.format(scenario=arguments)
    return (BEGIN, END) if nodes == 1 else (BEGIN_NODES.format(nodes=nodes), END_NODES.format(nodes=nodes))


def has_markers(path: Path, nodes: int = 1, scenario: str = "") -> bool:
    """Return whether the file exists and contains the markers that ``write`` needs."""
    if not path.is_file():
        return False
    text = path.read_text("utf-8")
    begin_marker, end_marker = get_markers(nodes, scenario)
    return 0 <= text.find(begin_marker) < text.find(end_marker)


def write(path: Path, markdown: str, nodes: int = 1, scenario: str = "") -> None:
    """Replace a results table in a Markdown file. Raises ``ValueError`` if its markers are missing."""
    write_between(path, markdown, *get_markers(nodes, scenario))


def write_between(path: Path, markdown: str, begin_marker: str, end_marker: str) -> None:
    """Replace the text between two markers. Raises ``ValueError`` unless both appear in order."""
    text = path.read_text("utf-8")
    begin, end = text.find(begin_marker), text.find(end_marker)
    if begin < 0 or end < begin:
        raise ValueError(f"{path} lacks the markers {begin_marker!r} and {end_marker!r}")
    path.write_text(text[: begin + len(begin_marker)] + "\n" + markdown + "\n" + text[end:], "utf-8")
