"""The cached formatting of tracebacks."""

import traceback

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
