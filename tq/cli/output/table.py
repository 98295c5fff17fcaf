"""Lays out a table so that no line is wider than the terminal.

Columns are ordered by importance. If the terminal is too narrow, long text is first shortened with an ellipsis. Then
columns are hidden, starting with the last one. The first column holds an ID or name that users copy, so it is never
shortened or hidden here.
"""

from collections.abc import Sequence
from typing import Final

import attrs
from rich.cells import cell_len, set_cell_size

GAP: Final = 2
TEXT_CELLS_MIN: Final = 12
"""The minimum width of a shortened column."""
ELLIPSIS: Final = "…"


@attrs.frozen
class Cell:
    """A cell's text and its style, which is a colour name, ``bold`` or None."""

    text: str
    style: str | None = None


@attrs.frozen
class Column:
    """A table column. If ``keeps_end`` is set, its text is shortened at the front."""

    title: str
    can_shorten: bool = False
    is_right_aligned: bool = False
    keeps_end: bool = False


@attrs.frozen
class TableLayout:
    """The padded cells of each line, starting with the header, and the titles of the columns that did not fit."""

    lines: list[list[Cell]]
    hidden: list[str]


def lay_out(columns: Sequence[Column], rows: Sequence[Sequence[Cell]], width: int) -> TableLayout:
    """Lay out a table for a terminal that is ``width`` characters wide. Columns that are always empty are omitted."""
    non_empty = [index for index in range(len(columns)) if index == 0 or any(row[index].text for row in rows)]
    full_widths = {
        index: max([cell_len(columns[index].title), *(cell_len(row[index].text) for row in rows)])
        for index in non_empty
    }
    visible = list(non_empty)
    widths = _fit_widths(columns, visible, full_widths, width)
    while widths is None:
        visible.pop()
        widths = full_widths if len(visible) == 1 else _fit_widths(columns, visible, full_widths, width)
    header = [Cell(columns[index].title, "bold") for index in visible]
    lines = [_build_line(columns, visible, widths, header)]
    lines += [_build_line(columns, visible, widths, [row[index] for index in visible]) for row in rows]
    return TableLayout(lines, [columns[index].title for index in non_empty if index not in visible])


def _fit_widths(
    columns: Sequence[Column], visible: Sequence[int], full_widths: dict[int, int], width: int
) -> dict[int, int] | None:
    """Return column widths that fit, narrowing the widest column first, or None if the columns cannot fit.

    ``visible`` holds the indexes of the columns to show, and ``full_widths`` their widths without shortening.
    """
    widths = {index: full_widths[index] for index in visible}
    excess = sum(widths.values()) + GAP * (len(visible) - 1) - width
    shortenable = [index for index in visible[1:] if columns[index].can_shorten]
    while excess > 0:
        longest = max(shortenable, key=lambda index: widths[index], default=None)
        if longest is None or widths[longest] <= max(TEXT_CELLS_MIN, cell_len(columns[longest].title)):
            return None
        widths[longest] -= 1
        excess -= 1
    return widths


def _build_line(
    columns: Sequence[Column], visible: Sequence[int], widths: dict[int, int], cells: Sequence[Cell]
) -> list[Cell]:
    line: list[Cell] = []
    for index, cell in zip(visible, cells, strict=True):
        text = shorten(cell.text, widths[index], at_front=columns[index].keeps_end)
        pad = " " * (widths[index] - cell_len(text))
        padded = pad + text if columns[index].is_right_aligned else text + pad
        line.append(Cell(padded if index == visible[-1] else padded + " " * GAP, cell.style))
    return line


def shorten(text: str, cells: int, *, at_front: bool = False) -> str:
    """Return ``text`` on one line of at most ``cells`` terminal cells, with an ellipsis if it was shortened.

    The end of the text is removed, or with ``at_front`` its beginning.
    """
    line = text.replace("\n", " ").replace("\t", " ")
    if cell_len(line) <= cells:
        return line
    if at_front:
        while cell_len(line) >= cells:
            line = line[1:]
        return ELLIPSIS + line
    return set_cell_size(line, max(0, cells - 1)).rstrip() + ELLIPSIS
