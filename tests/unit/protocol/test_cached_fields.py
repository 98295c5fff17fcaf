"""A cached field check skips only a value that is identical to a valid one."""

import pytest

from tq.errors import ProtocolError
from tq.protocol import fields as f


def test_repeated_value_is_checked_once():
    checked = []
    check = f.cached(lambda _field: checked.append)("manifest")
    for value in (["a"], ["a"], ["b"]):
        check(value)
    assert checked == [["a"], ["b"]]


def test_equal_value_of_another_type_is_always_rejected():
    check = f.cached(f.row(f.flag))("manifest")
    check([True])
    for _ in range(2):
        with pytest.raises(ProtocolError):
            check([1])
