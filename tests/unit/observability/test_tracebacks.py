"""The cached formatting of tracebacks."""

import traceback
from pathlib import Path

import pytest

from tq.observability.tracebacks import format_exception


def divide(first: int, second: int) -> float:
    return 1 / first + 1 / second


@pytest.mark.parametrize("divisors", [(0, 1), (1, 0), (0, 2)])
def test_text_is_that_of_the_standard_library(divisors: tuple[int, int]) -> None:
    """The two divisions share a line, and differ only in their carets."""
    try:
        divide(*divisors)
    except ZeroDivisionError as error:
        group = ExceptionGroup("both", [error, KeyError("key")])
        group.__cause__ = error
    assert format_exception(group, None) == traceback.format_exception(group)


def test_text_follows_a_changed_source_file(tmp_path: Path) -> None:
    """Only the statement's second line changes."""
    path = tmp_path / "module.py"
    for name in ("one", "other"):
        source = f"int(\n    {name!r}\n)\n"
        path.write_text(source)
        with pytest.raises(ValueError, match=name) as caught:
            exec(compile(source, path, "exec"))
        assert format_exception(caught.value, caught.tb) == traceback.format_exception(caught.value)
