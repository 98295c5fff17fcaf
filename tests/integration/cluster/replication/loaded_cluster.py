"""Settings and a steady load for clusters whose nodes are replaced."""

import threading
from pathlib import Path

from tests.integration.cluster.processes import LOAD_PAUSE_S, Broker
from tq import Client
from tq.errors import TqError

SETTINGS = {"cluster": {"profile": "fast"}, "limits": {"disk_free_min_bytes": 0}}


def config_of(node: Broker) -> Path:
    return node.data.with_name(f"{node.name}.toml")


class Load:
    """A thread that submits tasks until it is stopped. ``accepted`` contains the acknowledged IDs."""

    def __init__(self, addresses: list[str]) -> None:
        self.accepted: list[bytes] = []
        self._addresses = addresses
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        with Client(self._addresses) as client:
            while not self._stop.wait(LOAD_PAUSE_S):
                try:
                    self.accepted.append(client.submit("echo", b"x").id)
                except TqError:
                    continue  # A rejected submission, or one with an unknown outcome, is not counted.

    def stop(self) -> list[bytes]:
        self._stop.set()
        self._thread.join()
        return self.accepted
