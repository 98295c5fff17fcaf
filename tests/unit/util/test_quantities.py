"""Formatting of counts and sizes."""

import pytest

from tq.util.quantities import format_bytes, pluralize


def test_pluralize_uses_the_singular_only_for_one() -> None:
    assert [pluralize(count, "task") for count in (0, 1, 1_200)] == ["0 tasks", "1 task", "1,200 tasks"]
    assert [pluralize(count, "entry", "entries") for count in (1, 2)] == ["1 entry", "2 entries"]


@pytest.mark.parametrize(
    ("size", "text"),
    [(1, "1 byte"), (1_023, "1,023 bytes"), (1_024, "1.0 KiB"), (3 << 19, "1.5 MiB"), (1 << 50, "1,024.0 TiB")],
)
def test_format_bytes_uses_the_largest_unit(size: int, text: str) -> None:
    assert format_bytes(size) == text
