"""The body of a failure keeps its wire form, and decodes whatever its length."""

import pytest

from tq.protocol.outcomes import FailureBody


@pytest.mark.parametrize("optional", [[], [False], [True]])
def test_failure_body_encodes_to_what_was_decoded(optional: list[bool]) -> None:
    body = [["ValueError", "bad", "trace"], True, 250, *optional]
    assert FailureBody.decode(body).encode() == body


def test_failure_body_accepts_shorter_and_longer_rows() -> None:
    assert FailureBody.decode([["E"], False]) == (("E", "", ""), False, None, None, None, False, None)
    longer = [["E", "m", "t", "extra"], True, 1, False, ["why", True], True, False, "extra"]
    assert FailureBody.decode(longer) == (("E", "m", "t"), True, 1, False, ("why", True), True, False)
