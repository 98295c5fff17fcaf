"""The lines of a run for people, for programs and for docs/performance.md."""

from __future__ import annotations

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


def format_row(line: Measurement) -> tuple[str, ...]:
    mark = {True: "met", False: "MISSED", None: ""}[line.meets_budget]
    sign = "≥" if line.better == "higher" else "≤"
    budget = "" if line.budget is None else f"{sign} {format_figure(line.budget)} {line.unit}".rstrip()
    value = "–" if line.value is None else f"{format_figure(line.value)} {line.unit}".rstrip()
    if line.without is not None:
        value += f" (baseline {format_figure(line.without)})"
    others = "" if line.others is None or line.value is None else f"{line.others:.0f} %"
    return (line.scenario, line.what, value, budget, mark, others, line.note)


def format_rows(lines: Sequence[Measurement]) -> list[tuple[str, ...]]:
    return [format_row(line) for line in lines]


def format_text(facts: HostInfo, lines: Sequence[Measurement]) -> str:
    rows = [HEADER, *format_rows(lines)]
    widths = [max(len(row[column]) for row in rows) for column in range(len(HEADER))]
    body = ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]
    return "\n".join([*facts.format_lines(), "", *body])


def format_markdown(facts: HostInfo, lines: Sequence[Measurement]) -> str:
    """The headline figures, for a page; budgets and the state of the machine are for who works on tq."""
    head = ["| Measurement | Result |", "|---|---|"]
    body = [f"| {line.what} | {format_row(line)[2]} |" for line in lines if line.is_headline and line.value is not None]
    return "\n".join([*head, *body, "", *facts.format_lines()[::2]])


def format_json(facts: HostInfo, lines: Sequence[Measurement]) -> str:
    measured = [{**attrs.asdict(line), "kept": line.meets_budget} for line in lines]
    return json.dumps({"facts": attrs.asdict(facts), "lines": measured}, indent=2)


def get_markers(nodes: int = 1, scenario: str = "") -> tuple[str, str]:
    """Between which the figures of so many nodes stand, or those of a scenario that has a table of its own."""
    if scenario:
        return BEGIN_SCENARIO.format(scenario=scenario), END_SCENARIO.format(scenario=scenario)
    return (BEGIN, END) if nodes == 1 else (BEGIN_NODES.format(nodes=nodes), END_NODES.format(nodes=nodes))


def has_markers(path: Path, nodes: int = 1, scenario: str = "") -> bool:
    """Whether ``write`` can write there."""
    if not path.is_file():
        return False
    text = path.read_text("utf-8")
    first, last = get_markers(nodes, scenario)
    return 0 <= text.find(first) < text.find(last)


def write(path: Path, markdown: str, nodes: int = 1, scenario: str = "") -> None:
    """Replace what stands between the markers. ValueError if they are not both there, in order."""
    write_between(path, markdown, *get_markers(nodes, scenario))


def write_between(path: Path, markdown: str, first: str, last: str) -> None:
    text = path.read_text("utf-8")
    begin, end = text.find(first), text.find(last)
    if begin < 0 or end < begin:
        raise ValueError(f"{path} lacks the markers {first!r} and {last!r}")
    path.write_text(text[: begin + len(first)] + "\n" + markdown + "\n" + text[end:], "utf-8")
