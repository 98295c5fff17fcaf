"""Recognizes the calls in a ``finally`` block, whichever way its ``try`` has ended."""

import sys
from contextlib import nullcontext, suppress

import pytest

from tq.runtime.finally_blocks import is_in_finally


def blocks(check, ending):
    check(False)
    for _ in range(1):
        try:
            with nullcontext():
                check(False)
            if ending == "return":
                return check(False)
            if ending == "break":
                break
            if ending in ("handled", "raise"):
                raise KeyError if ending == "handled" else OSError
        except KeyError:
            check(False)
            try:
                check(False)
            finally:
                check(True)
        else:
            check(False)
        finally:
            check(True)
            with nullcontext():
                [check(True) for _ in range(2)]
            try:
                int(check(True))
            except TypeError:
                check(True)
    try:
        int(check(False))
    except* TypeError:
        check(False)
    try:
        int(check(False))
    except:  # noqa: E722
        check(False)
    return check(False)


@pytest.mark.parametrize("ending", ["end", "return", "break", "handled", "raise"])
def test_only_calls_in_finally_are_recognized(ending):
    calls = []

    def check(expected):
        frame = sys._getframe(1)
        calls.append((frame.f_lineno, expected, is_in_finally(frame)))

    with suppress(OSError):
        blocks(check, ending)
    assert [line for line, expected, actual in calls if expected != actual] == []
    assert sum(expected for _line, expected, _actual in calls) >= 5
