"""Reads allocate only the bytes that arrived."""

import socket
import tracemalloc

import pytest

from tq import limits
from tq.broker.server.transport import SocketTransport
from tq.util.read_buffer import read_bytes


@pytest.fixture
def receiver():
    sender, receiver = socket.socketpair()
    with sender:
        sender.sendall(b"abcdef")
    with receiver:
        yield receiver


def test_later_reads_do_not_change_earlier_results(receiver):
    assert [read_bytes(receiver.recv_into, 4) for _ in range(3)] == [b"abcd", b"ef", b""]


def test_short_request_does_not_allocate_a_full_buffer(receiver):
    transport = SocketTransport(receiver)
    transport.recv(1)
    tracemalloc.start()
    try:
        assert transport.recv(limits.SOCKET_READ_BYTES) == b"bcdef"
        _current_bytes, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < limits.SOCKET_READ_BYTES
