"""The order saga from docs/examples/long_work, with a bank and a shop that the test controls.

The test sees each call and can delay its response. The review is requested after one second.
"""

from __future__ import annotations

import json
import os
import socket
import socketserver
import threading
from pathlib import Path
from typing import Any

import trio
from long_work import order

from tq import Fatal, sleep

SERVICES = "TEST_SERVICES"  # a variable with the path of their socket
ANSWER_SECONDS_MAX = 60.0


class Services(socketserver.ThreadingUnixStreamServer):
    """
    Attributes:
        calls: (name, arguments) of each call, as it began.
        answers: set while they answer.
    """

    daemon_threads = True
    request_queue_size = 100

    def __init__(self, path: Path) -> None:
        super().__init__(str(path), _Call)
        self.calls: list[tuple[str, list[Any]]] = []
        self.answers = threading.Event()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()

    def of(self, name: str) -> list[list[Any]]:
        """Arguments of the calls with this name."""
        return [arguments for called, arguments in list(self.calls) if called == name]


class _Call(socketserver.StreamRequestHandler):
    server: Services

    def handle(self) -> None:
        name, arguments = json.loads(self.rfile.readline())
        self.server.calls.append((name, arguments))
        self.server.answers.wait(ANSWER_SECONDS_MAX)
        try:
            self.wfile.write(b"done")
        except BrokenPipeError:
            pass  # the worker has died


async def call(name: str, *arguments: Any) -> None:
    await trio.to_thread.run_sync(_call, name, arguments)


def _call(name: str, arguments: tuple[Any, ...]) -> None:
    with socket.socket(socket.AF_UNIX) as asked:
        asked.connect(os.environ[SERVICES])
        asked.sendall(json.dumps([name, arguments]).encode() + b"\n")
        if asked.recv(10) != b"done":
            raise ConnectionError(f"no answer to {name}")


class Bank:
    async def charge(self, cents: int, key: str) -> str:
        await call("charge", cents, key)
        return f"receipt for {cents}"

    async def give_back(self, key: str) -> None:
        await call("give_back", key)


class Shop:
    async def send(self, order: str) -> None:
        await call("send", order)
        if order.startswith("sold-out"):
            raise Fatal("sold out")

    async def ask_for_review(self, order: str) -> None:
        await call("ask_for_review", order)


order.BANK, order.SHOP = Bank(), Shop()
order.sleep = lambda _: sleep(1)
app = order.app
