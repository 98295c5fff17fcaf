"""The errors of ``tq worker --metrics``, and its absence."""

from __future__ import annotations

import socket
import subprocess
import sys

import pytest

from tq.errors import ConfigError
from tq.worker.metrics.endpoint import open_endpoint


@pytest.mark.parametrize("address", ["9191", ":9191", "localhost", "127.0.0.1:http", "127.0.0.1:65536"])
def test_invalid_address_is_rejected(address: str) -> None:
    with pytest.raises(ConfigError, match="HOST:PORT"), open_endpoint(address):
        pass


def test_busy_port_is_reported() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        with pytest.raises(ConfigError, match=f"{address}.*in use"), open_endpoint(address):
            pass


def test_prometheus_client_is_not_imported_before_the_directory_exists() -> None:
    program = "import sys, tq.worker.run, tq.worker.metrics.endpoint; sys.exit('prometheus_client' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
