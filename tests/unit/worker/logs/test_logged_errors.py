"""The copy of an exception that a child process has logged looks like the original to filters and formatters."""

import json
import re
import subprocess
import traceback
import uuid

import attrs
import pytest

from tq.worker.logs.forwarding import describe_error, rebuild_error


@attrs.frozen
class Declined(Exception):
    card: str


class Computed(Exception):
    def __init__(self, order):
        self.order = order

    def __str__(self):
        return self.order.hex


def raised(error, cause=None, context=None):
    try:
        try:
            raise context or LookupError
        except LookupError:
            if context is not None:
                raise error  # noqa: B904
            raise error from cause
    except BaseException as caught:  # noqa: BLE001
        return caught


def noted():
    error = ValueError("bad")
    error.add_note("order 7")
    return error


def text_of(error):
    return re.sub(r"\n[ |]+[~^]+(?=\n)", "", "".join(traceback.format_exception(error)))


CASES = {
    "key": lambda: KeyError("card"),
    "argument that JSON lacks": lambda: KeyError(uuid.UUID(int=1)),
    "long argument": lambda: ValueError("x" * 10_000),
    "file": lambda: FileNotFoundError(2, "missing", "cards.csv"),
    "process": lambda: subprocess.CalledProcessError(1, ["ls"], b"x" * 1_000_000),
    "syntax": lambda: SyntaxError("invalid", ("shop.py", 1, 1, "a b")),
    "unicode": lambda: UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"),
    "frozen": lambda: Declined("card"),
    "computed text": lambda: Computed(uuid.UUID(int=1)),
    "note": noted,
    "cause": lambda: raised(ValueError("outer"), cause=raised(KeyError("inner"))),
    "context": lambda: raised(ValueError("outer"), context=KeyError("inner")),
    "group": lambda: ExceptionGroup("both", [raised(KeyError("one")), ValueError("two")]),
    "exit": lambda: SystemExit(3),
}


@pytest.mark.parametrize("case", CASES)
def test_copy_has_the_same_traceback(case):
    error = CASES[case]()
    if error.__traceback__ is None:
        error = raised(error)
    encoded = json.dumps(describe_error(error, []))
    copy = rebuild_error(json.loads(encoded))
    assert text_of(copy) == text_of(error)
    assert isinstance(copy, type(error))
    assert len(encoded) < 20_000


def test_class_that_only_the_child_has_imported_keeps_its_name():
    copy = rebuild_error(describe_error(ValueError("bad"), []) | {"module": "payments.errors", "name": "Declined"})
    assert text_of(copy) == "payments.errors.Declined: bad\n"


def test_cycle_ends():
    error = ValueError("bad")
    error.__cause__ = error
    assert text_of(rebuild_error(describe_error(error, []))) == "ValueError: bad\n"
