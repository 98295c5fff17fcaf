"""A corpus of malformed input. Each file is fed to an open connection, both at once and byte by byte.

A file has a comment that describes it, ``side: broker | client`` for the side that reads it, and ``expect:`` followed
by either PROTOCOL or the error code and request ID of the rejection. The bytes follow in hexadecimal. Add a file for
each new finding, and never change existing files.
"""

from pathlib import Path

import pytest

from tests.unit.protocol.connection_pair import Pair
from tq.errors import ProtocolError
from tq.protocol import messages as m
from tq.protocol.connection import NEED_DATA, BrokerConnection, ClientConnection, ConnectionClosed, RejectedRequest

FILES = sorted((Path(__file__).parent / "corpus").glob("*.txt"))


def outcome(end: BrokerConnection | ClientConnection, pieces: list[bytes]) -> str:
    """Return the first result of feeding the bytes that is not a message."""
    for piece in pieces:
        end.receive_data(piece)
        while True:
            try:
                event = end.next_event()
            except ProtocolError as error:
                return error.code
            if isinstance(event, RejectedRequest):
                return f"{event.error.code} {'null' if event.rid is None else event.rid}"
            if event is NEED_DATA or isinstance(event, ConnectionClosed):
                break
    return "nothing"


@pytest.mark.parametrize("file", FILES, ids=[file.stem for file in FILES])
@pytest.mark.parametrize("how", ["whole", "byte by byte"])
def test_corpus_input_gives_expected_outcome(file: Path, how: str) -> None:
    description, side, expect, *lines = file.read_text().splitlines()
    assert description.startswith("# ")
    data = bytes.fromhex("".join(lines))
    pair = Pair()
    if side == "side: client":
        pair.client.send(m.Ping(1))
    end = {"side: broker": pair.broker, "side: client": pair.client}[side]
    pieces = [data] if how == "whole" else [bytes((byte,)) for byte in data]
    assert f"expect: {outcome(end, pieces)}" == expect


def test_corpus_is_not_empty() -> None:
    assert len(FILES) >= 60
