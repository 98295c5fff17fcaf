"""The options at the end of a CONTINUE outcome, which the protocol and the state machine validate alike."""

import pytest

from tq.errors import InvalidRequest, ProtocolError
from tq.model.enums import CONTINUE
from tq.model.task_spec import Retry
from tq.protocol import fields as f
from tq.statemachine import commands
from tq.statemachine.decode import decode, to_array

ID = bytes(16)


def items(options):
    return [[ID, 1, CONTINUE, ["text/plain", b"", options]]]


def test_options_exist_only_in_their_format():
    command = commands.Report(ID, items([0, 1, list(Retry())]), 0)
    assert decode(to_array(command), 11) == command
    assert decode(to_array(command), 10) != command


@pytest.mark.parametrize(
    "options",
    [None, [], [256, None, None], [True, None, None], [None, 0, None], [None, 1 << 63, None], [None, None, [0] * 5]],
    ids=str,
)
def test_invalid_options_are_rejected(options):
    assert isinstance(decode(to_array(commands.Report(ID, items(options), 0))), InvalidRequest)
    with pytest.raises(ProtocolError):
        f._outcome_items("items")(items(options))
