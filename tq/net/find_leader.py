"""Finds the leader among the addresses that the user gave, on temporary connections.

The leader is recognized by its HELLO reply, because a given address may be a DNS name, a proxy or a port forward that
the cluster does not advertise. The caller's own connection keeps working in the meantime, so an unreachable leader
delays no request.
"""

from collections.abc import Iterable

from tq import limits
from tq.errors import TqError
from tq.net.connect import connect_steps, resolve, run_blocking
from tq.net.options import ConnectionOptions
from tq.protocol.addresses import Address
from tq.protocol.broker_release import check_release
from tq.protocol.connection import ClientConnection
from tq.protocol.messages import HelloReply
from tq.protocol.peer import (
    CONNECT_TIMEOUT_MS,
    HELLO_REPLY_TIMEOUT_MS,
    LEADER,
    ConnectionLost,
    build_hello,
    expect_hello_reply,
    receive_messages,
)


def find_leader(access: ConnectionOptions, client_name: str, candidates: Iterable[Address]) -> Address | None:
    """Return the first address that leads to this cluster's leader, or None. This blocks, so call it on a thread."""
    for address in candidates:
        try:
            hello = _greet(access, client_name, address)
            check_release(hello)
        except OSError, ConnectionLost, TqError:
            continue  # The caller could not use this address either.
        if LEADER in hello.features and hello.cluster_id == access.pin.cluster_id:
            return address
    return None


def _greet(access: ConnectionOptions, client_name: str, address: Address) -> HelloReply:
    sock, auth = run_blocking(connect_steps(access, address, resolve(address)), CONNECT_TIMEOUT_MS)
    with sock:
        connection = ClientConnection()
        sock.settimeout(HELLO_REPLY_TIMEOUT_MS / 1000)
        sock.sendall(connection.send(build_hello(client_name, auth)))
        while True:
            for message in receive_messages(connection, sock.recv(limits.FRAME_HELLO_BYTES_MAX)):
                return expect_hello_reply(message)
