"""The order saga from docs/examples/durable_tasks, with a bank and a shop that the test controls.

The test sees each call and can delay its response. The review is requested after one second.
"""

import asyncio
import json
import os
import socketserver
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

from durable_tasks import order

from tq import Fatal, sleep

SERVICES = "TEST_SERVICES"  # The environment variable that contains the socket's path.
RESPONSE_SECONDS_MAX = 60.0


class Services(socketserver.ThreadingUnixStreamServer):
    """The server behind the bank and the shop.

    Attributes:
        calls: The name and arguments of each call, in order of arrival.
        responding: An event that must be set before any call gets its response.
    """

    daemon_threads = True
    request_queue_size = 100

    def __init__(self, path: Path) -> None:
        super().__init__(str(path), _Call)
        self.calls: list[tuple[str, list[Any]]] = []
        self.responding = threading.Event()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()

    def calls_to(self, name: str) -> list[list[Any]]:
        """Return the arguments of each call to ``name``."""
        return [arguments for called, arguments in list(self.calls) if called == name]


class _Call(socketserver.StreamRequestHandler):
    server: Services

    def handle(self) -> None:
        name, arguments = json.loads(self.rfile.readline())
        self.server.calls.append((name, arguments))
        self.server.responding.wait(RESPONSE_SECONDS_MAX)
        try:
            self.wfile.write(b"done")
        except BrokenPipeError:
            pass  # The worker has died.


async def call(name: str, *arguments: Any) -> None:
    reader, writer = await asyncio.open_unix_connection(os.environ[SERVICES])
    with closing(writer):
        writer.write(json.dumps([name, arguments]).encode() + b"\n")
        if await reader.read() != b"done":
            raise ConnectionError(f"no response to {name}")


class Bank:
    async def charge(self, cents: int, key: str) -> str:
        await call("charge", cents, key)
        return f"receipt for {cents}"

    async def refund(self, key: str) -> None:
        await call("refund", key)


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
