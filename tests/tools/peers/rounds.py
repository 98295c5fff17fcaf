"""Measures systems alternately, and reports medians and ratios.

The speed of a shared machine drifts within minutes, so two figures are comparable only if they were measured one after
the other. Each round therefore measures every system once, and ratios are computed within a round.
"""

import math
import statistics
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence

Figures = Sequence[float]
"""The results of one system in one round, in the order of the table's columns."""

Results = dict[str, list[Figures]]
"""The figures of every round, by system name."""


def alternate(measurements: Mapping[str, Callable[[], Figures]], rounds: int) -> Results:
    """Run every measurement once per round. The order alternates, so that no system is always first."""
    results: Results = {name: [] for name in measurements}
    for number in range(rounds):
        for name in reversed(results) if number % 2 else results:
            results[name].append(measurements[name]())
            figures = ", ".join(f"{figure:,.2f}" for figure in results[name][-1])
            print(f"round {number + 1}, {name}: {figures}", file=sys.stderr, flush=True)
    return results


def format_medians(results: Results, columns: Mapping[str, str], name_heading: str = "System") -> Iterator[str]:
    """Yield a Markdown table of each system's medians. ``columns`` maps each heading to its number format."""
    yield from format_heading([name_heading, *columns])
    for name, rounds in results.items():
        medians = [statistics.median(column) for column in zip(*rounds, strict=True)]
        yield format_row([name, *map(format, medians, columns.values(), strict=False)])


def format_ratios(results: Results, pairs: Sequence[tuple[str, str]], headings: Sequence[str]) -> Iterator[str]:
    """Yield a Markdown table that divides the figures of each pair's first system by those of its second."""
    yield from format_heading(["Ratio: median (range)", *headings])
    for ours, theirs in pairs:
        our_columns, their_columns = zip(*results[ours], strict=True), zip(*results[theirs], strict=True)
        yield format_row([f"{ours} ÷ {theirs}", *map(format_ratio, our_columns, their_columns, strict=False)])


def format_by_measurement(results: Results, rows: Mapping[str, str]) -> Iterator[str]:
    """Yield a Markdown table with a row for each measurement: the medians, and the first system's ratios to the others.

    ``rows`` maps each label to its number format. A figure of NaN means that the system lacks the feature.
    """
    ours, *peers = results
    yield from format_heading(["Measurement", *results, *(f"{ours} ÷ {peer}" for peer in peers)])
    for index, (label, number_format) in enumerate(rows.items()):
        values = {name: [figures[index] for figures in rounds] for name, rounds in results.items()}
        medians = map(statistics.median, values.values())
        cells = ["–" if math.isnan(median) else format(median, number_format) for median in medians]
        for peer in peers:
            # Noise can make a difference zero or negative, and its ratio meaningless.
            has_ratio = all(value > 0 for value in values[ours] + values[peer])
            cells.append(format_ratio(values[ours], values[peer]) if has_ratio else "–")
        yield format_row([label, *cells])


def format_ratio(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """Return the median and the range of the ratios between two systems' figures from the same rounds."""
    ratios = [our_figure / their_figure for our_figure, their_figure in zip(ours, theirs, strict=True)]
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f}–{max(ratios):.2f})"


def format_heading(headings: Sequence[str]) -> tuple[str, str]:
    return format_row(headings), "|---" * len(headings) + "|"


def format_row(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cells)} |"
