"""Derives the README's performance table from the performance page, so that each figure has one source."""

import re
from collections.abc import Iterator
from typing import NamedTuple

from tests.tools.peers.common import PERFORMANCE_PAGE, ROOT
from tests.tools.peers.rounds import format_heading, format_row
from tests.tools.performance.common import CLUSTERS
from tq.bench import report

README = ROOT / "README.md"
MARKERS = "<!-- performance: begin (written by make bench-docs and make bench-peers) -->", "<!-- performance: end -->"
RATIO = re.compile(r"([\d.]+) \(([\d.]+)–([\d.]+)\)")
PROCESSOR = re.compile(r" cores \((.+?)\)(?:,| ·)")
VERSION = re.compile(r"\btq (\d+(?:\.\d+)+)")


class Comparison(NamedTuple):
    """A row of the README, from the ratios in ``column`` of the performance page's ``sections``."""

    label: str
    sections: tuple[str, ...]
    column: str


COMPARISONS = (
    Comparison("Running a backlog", ("peers", "backlog on three nodes"), "Throughput"),
    Comparison("Submitting from one thread", ("peers", "clusters on loopback"), "Submissions"),
)
BARE = "Bare "
"""Starts the name of a consumer that is not a task queue."""
SECTIONS = {"summary", "steady", *(section for comparison in COMPARISONS for section in comparison.sections)}


def update() -> None:
    report.write_between(README, "\n".join(format_table(PERFORMANCE_PAGE.read_text("utf-8"))), *MARKERS)


def format_table(page: str) -> Iterator[str]:
    sustained = read_cells(page, "summary")
    batched = read_cells(page, "steady")
    yield from format_heading(["Measurement", *CLUSTERS])
    rates = [sustained["Sustained rate (tasks/s)", name] for name in CLUSTERS]
    yield format_row(["Tasks submitted and run per second, one per request", *rates])
    medians = [batched[name, "Submitted, run and purged (tasks/s)"].split()[0] for name in CLUSTERS]
    yield format_row(["Tasks submitted and run per second, 100 per request", *medians])
    for comparison in COMPARISONS:
        yield format_row([comparison.label, *(compare(page, comparison, name) for name in CLUSTERS)])
    yield ""
    yield f"These figures were measured on two cores of {' and '.join(list_processors(page))}."


def list_processors(page: str) -> list[str]:
    """Return the processors behind the README's figures."""
    return sorted({name for section in SECTIONS for name in PROCESSOR.findall(read_section(page, section))})


def list_measured_versions(page: str) -> list[str]:
    """Return the versions of tq behind the README's figures, oldest first."""
    versions = set()
    for section in SECTIONS:
        (version,) = VERSION.findall(read_section(page, section))
        versions.add(version)
    return sorted(versions, key=lambda version: [*map(int, version.split("."))])


def compare(page: str, comparison: Comparison, cluster: str) -> str:
    """Describe the median ratio to the best other system."""
    prefix = f"tq, {cluster.lower()} ÷ "
    ratios = [
        (float(match[1]), row.removeprefix(prefix).partition(",")[0])
        for section in comparison.sections
        for (row, column), cell in read_cells(page, section).items()
        if row.startswith(prefix)
        and BARE not in row
        and column == comparison.column
        and (match := RATIO.fullmatch(cell))
    ]
    median, peer = min(ratios)
    return f"{median:.1f} times as fast as {peer}" if median >= 1 else f"{1 / median:.1f} times as slow as {peer}"


def read_cells(page: str, section: str) -> dict[tuple[str, str], str]:
    """Return the cells of a generated section's tables, by the row's first cell and the column's heading."""
    cells = {}
    for table in re.findall(r"(?:^\|.*\n)+", read_section(page, section), re.MULTILINE):
        heading, _rule, *rows = ([cell.strip() for cell in line[1:-1].split("|")] for line in table.splitlines())
        cells |= {(row[0], column): cell for row in rows for column, cell in zip(heading[1:], row[1:], strict=True)}
    return cells


def read_section(page: str, section: str) -> str:
    return page[page.index(f"<!-- {section}: begin") : page.index(f"<!-- {section}: end")]


if __name__ == "__main__":
    update()
