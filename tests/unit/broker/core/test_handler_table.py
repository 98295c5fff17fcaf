"""A broker does not start unless every request has exactly one handler."""

import pytest

from tq.broker.core.handler_table import collect_handlers, handles
from tq.protocol import messages as m


class PingHandler:
    @handles(m.Ping)
    def ping(self, requester, message):
        pass


def test_request_without_a_handler_is_reported():
    with pytest.raises(TypeError, match="SubmitTask") as raised:
        collect_handlers(PingHandler())
    assert "Ping" not in str(raised.value)


def test_second_handler_of_a_request_is_reported():
    with pytest.raises(TypeError, match=r"PingHandler\.ping"):
        collect_handlers(PingHandler(), PingHandler())
