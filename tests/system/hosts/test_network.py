"""The machines themselves: they reach each other, can be cut off, and leave nothing behind."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from tests.system.hosts.network import Host, Network, why_not

pytestmark = pytest.mark.skipif(why_not() is not None, reason=str(why_not()))
PORT = 7379


def hears(host: Host, other: Host) -> bool:
    """Whether what the other sends arrives."""
    with host.call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as heard:
        heard.bind((host.address, PORT))
        heard.settimeout(0.2)
        with other.call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.sendto(b"x", (host.address, PORT))
        try:
            return heard.recv(1) == b"x"
        except TimeoutError:
            return False


def test_links_are_cut_one_way_and_both(tmp_path: Path) -> None:
    with Network(tmp_path) as network:
        one, two, three = (network.host(name) for name in ("one", "two", "three"))
        assert hears(one, two)
        assert hears(two, one)
        one.deafen(two)
        assert not hears(one, two)
        assert hears(two, one)
        one.listen(two)
        network.cut(one)
        assert [hears(one, two), hears(two, one), hears(one, three), hears(two, three)] == [False, False, False, True]
        network.heal(one)
        assert hears(one, two)


def test_a_name_moves_to_another_machine(tmp_path: Path) -> None:
    with Network(tmp_path) as network:
        first, asker = network.host("broker"), network.host("asker")
        assert asker.call(socket.gethostbyname, "broker") == first.address
        second = network.host("broker")
        assert asker.call(socket.gethostbyname, "broker") == second.address != first.address
        assert second.run("hostname") == "broker\n"


def test_nothing_is_left_on_this_machine(tmp_path: Path) -> None:
    interfaces, name = socket.if_nameindex(), socket.gethostname()
    with Network(tmp_path) as network:
        host = network.host("one")
        assert socket.if_nameindex() == interfaces
        keepers = [Path(f"/proc/{host.pid}")]
    assert socket.if_nameindex() == interfaces
    assert socket.gethostname() == name
    assert not any(keeper.exists() for keeper in keepers)
