"""The errors of ``tq worker --metrics``, and its absence."""

import socket
import subprocess
import sys

import pytest

from tq.errors import ConfigError
from tq.worker.metrics.endpoint import _listen, open_endpoint


@pytest.mark.parametrize("address", ["9191", ":9191", "localhost", "127.0.0.1:http", "127.0.0.1:65536"])
def test_invalid_address_is_rejected(address: str) -> None:
    with pytest.raises(ConfigError, match="HOST:PORT"), open_endpoint(address):
        pass


def test_busy_port_is_reported() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        with pytest.raises(ConfigError, match=f"{address}.*in use"), open_endpoint(address):
            pass


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
def test_ipv6_listener_accepts_ipv4() -> None:
    with _listen("[::ffff:127.0.0.1]:0") as listener:  # Unlike `[::]`, this address is not reachable from outside.
        socket.create_connection(("127.0.0.1", listener.getsockname()[1])).close()


def test_prometheus_client_is_not_imported_before_the_directory_exists() -> None:
    program = "import sys, tq.worker.run, tq.worker.metrics.endpoint; sys.exit('prometheus_client' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
