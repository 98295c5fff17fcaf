"""Tests of the simulated hosts: connectivity, partitions, name resolution and cleanup."""

import socket
from pathlib import Path

import pytest

from tests.system.hosts.network import Host, Network, skip_reason

pytestmark = pytest.mark.skipif(skip_reason() is not None, reason=str(skip_reason()))


def receives_from(host: Host, other: Host) -> bool:
    """Return whether a packet from ``other`` reaches ``host``."""
    with host.call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as receiver:
        receiver.bind((host.address, 0))
        receiver.settimeout(0.2)
        with other.call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.sendto(b"x", receiver.getsockname())
        try:
            return receiver.recv(1) == b"x"
        except TimeoutError:
            return False


def test_one_way_and_two_way_partitions(tmp_path: Path) -> None:
    with Network(tmp_path) as network:
        one, two, three = (network.host(name) for name in ("one", "two", "three"))
        assert receives_from(one, two)
        assert receives_from(two, one)
        one.drop_packets_from(two)
        assert not receives_from(one, two)
        assert receives_from(two, one)
        one.accept_packets_from(two)
        network.cut(one)
        assert [
            receives_from(one, two),
            receives_from(two, one),
            receives_from(one, three),
            receives_from(two, three),
        ] == [False, False, False, True]
        network.heal(one)
        assert receives_from(one, two)


def test_a_name_moves_to_another_machine(tmp_path: Path) -> None:
    with Network(tmp_path) as network:
        first, resolver = network.host("broker"), network.host("asker")
        assert resolver.call(socket.gethostbyname, "broker") == first.address
        second = network.host("broker")
        assert resolver.call(socket.gethostbyname, "broker") == second.address != first.address
        assert second.run("hostname") == "broker\n"


def test_network_leaves_nothing_on_real_host(tmp_path: Path) -> None:
    interfaces, name = socket.if_nameindex(), socket.gethostname()
    with Network(tmp_path) as network:
        host = network.host("one")
        assert socket.if_nameindex() == interfaces
        keepers = [Path(f"/proc/{host.pid}")]
    assert socket.if_nameindex() == interfaces
    assert socket.gethostname() == name
    assert not any(keeper.exists() for keeper in keepers)
