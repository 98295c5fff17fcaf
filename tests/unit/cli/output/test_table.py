"""Tests for table layout at different terminal widths."""

from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len

from tq.cli.output.table import Cell, Column, TableLayout, lay_out, shorten

COLUMNS = [
    Column("id"),
    Column("state"),
    Column("type", can_shorten=True),
    Column("attempt", is_right_aligned=True),
    Column("reason", can_shorten=True),
]
ROWS = [
    ["0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90", "running", "thumbnail.of.a.picture", "1", ""],
    ["0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c91", "dead", "mail", "12", "attempts"],
]


def drawn(width: int, rows: list[list[str]] = ROWS) -> TableLayout:
    return lay_out(COLUMNS, [[Cell(text) for text in row] for row in rows], width)


def text(width: int, rows: list[list[str]] = ROWS) -> str:
    return "\n".join("".join(piece.text for piece in line).rstrip() for line in drawn(width, rows).lines)


def test_wide_terminal_shows_everything() -> None:
    assert text(160) == (
        "id                                    state    type                    attempt  reason\n"
        "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90  running  thumbnail.of.a.picture        1\n"
        "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c91  dead     mail                         12  attempts"
    )
    assert drawn(160).hidden == []


def test_long_text_is_shortened_before_columns_are_hidden() -> None:
    assert text(80) == (
        "id                                    state    type            attempt  reason\n"
        "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90  running  thumbnail.of.…        1\n"
        "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c91  dead     mail                 12  attempts"
    )
    assert drawn(80).hidden == []


def test_last_columns_are_hidden_first() -> None:
    assert text(62) == (
        "id                                    state    type\n"
        "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90  running  thumbnail.of.a…\n"
        "0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c91  dead     mail"
    )
    assert drawn(62).hidden == ["attempt", "reason"]


def test_first_column_is_never_shortened() -> None:
    assert text(10) == f"id\n{ROWS[0][0]}\n{ROWS[1][0]}"


def test_empty_columns_are_omitted() -> None:
    assert text(160, [["a", "dead", "", "", ""]]) == "id  state\na   dead"
    assert drawn(160, [["a", "dead", "", "", ""]]).hidden == []


def test_numbers_are_right_aligned_and_styles_are_kept() -> None:
    table = lay_out(
        [Column("id"), Column("n", is_right_aligned=True)],
        [[Cell("a"), Cell("7", "red")], [Cell("b"), Cell("700")]],
        80,
    )
    assert [[(piece.text, piece.style) for piece in line] for line in table.lines] == [
        [("id  ", "bold"), ("  n", "bold")],
        [("a   ", None), ("  7", "red")],
        [("b   ", None), ("700", None)],
    ]


def test_wide_characters_take_two_cells() -> None:
    assert shorten("東京都庁舎", 7) == "東京都…"
    assert shorten("bill/invoices.py:send", 12, at_front=True) == "…ces.py:send"
    table = lay_out(
        [Column("a", can_shorten=True), Column("b")], [[Cell("東京"), Cell("x")], [Cell("four"), Cell("y")]], 80
    )
    assert {cell_len(line[0].text) for line in table.lines} == {6}


@given(
    st.integers(1, 200),
    st.lists(st.lists(st.text("abc …東é", max_size=60), min_size=5, max_size=5), min_size=1, max_size=5),
)
def test_only_the_first_column_can_exceed_the_width(width: int, rows: list[list[str]]) -> None:
    first = max(2, *(cell_len(row[0]) for row in rows))
    table = drawn(width, rows)
    for line in table.lines:
        assert cell_len("".join(piece.text for piece in line)) <= max(width, first)
    assert len({cell_len("".join(piece.text for piece in line)) for line in table.lines}) == 1, (
        "all lines have the same width"
    )
    used = [column.title for at, column in enumerate(COLUMNS) if at == 0 or any(row[at] for row in rows)]
    assert used[: len(table.lines[0])] + table.hidden == used
