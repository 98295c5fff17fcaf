"""``tq web`` as a process, and requests to it in which each header is the test's to say."""

from __future__ import annotations

import http.client
import json
from typing import Any

import attrs

from tests.integration.cluster.processes import Broker, Process, Sandbox, eventually, find_free_ports
from tq.bench.processes import TQ_COMMAND

API = "/api/v1"


@attrs.frozen
class HttpResponse:
    status: int
    headers: dict[str, str]
    """With names in lower case."""
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)


class WebServer:
    def __init__(self, ground: Sandbox, brokers: str, *options: str) -> None:
        self.brokers = brokers
        self.port = find_free_ports(1)[0]
        self.address = f"127.0.0.1:{self.port}"
        argv = [*TQ_COMMAND, "web", "--brokers", brokers, "--listen", self.address, *options]
        self.process: Process = ground.process(f"web-{self.port}", argv)

    def start(self) -> None:
        self.process.start()
        eventually("it listens", lambda: self.is_serving("/openapi.json"), self.process)

    def request(
        self, method: str, path: str, document: Any = None, *, body: bytes | None = None, **headers: str
    ) -> HttpResponse:
        """Below the API, unless it begins with two slashes. Names of headers with ``_`` for ``-``."""
        connection = http.client.HTTPConnection(self.address, timeout=40)
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        if document is not None:
            body = json.dumps(document).encode()
            named.setdefault("Content-Type", "application/json")
        try:
            connection.request(method, path[1:] if path.startswith("//") else API + path, body, named)
            response = connection.getresponse()
            return HttpResponse(response.status, {n.lower(): v for n, v in response.getheaders()}, response.read())
        finally:
            connection.close()

    def is_serving(self, path: str) -> bool:
        """Whether it answers now."""
        try:
            return self.request("GET", path).status == 200
        except (OSError, http.client.HTTPException):
            return False

    def submit(self, type: str, queue: str, **fields: Any) -> str:
        answer = self.request("POST", "/tasks", {"type": type, "queue": queue, **fields})
        assert answer.status == 201, answer
        return str(answer.json["id"])


def start_web_server(ground: Sandbox, broker: Broker, *options: str) -> WebServer:
    web = WebServer(ground, broker.address, *options)
    web.start()
    return web
