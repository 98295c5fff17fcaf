"""A ``tq web`` process, and a minimal HTTP client that gives the test control over the headers."""

import http.client
import json
from typing import Any

import attrs

from tests.integration.cluster.processes import Broker, Process, Sandbox, eventually, find_free_ports
from tq.devserver.processes import TQ_COMMAND

API = "/api/v1"


@attrs.frozen
class HttpResponse:
    status: int
    headers: dict[str, str]
    """The headers, with lower-case names."""
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)


class WebServer:
    def __init__(self, sandbox: Sandbox, brokers: str, *options: str) -> None:
        self.brokers = brokers
        self.port = find_free_ports(1)[0]
        self.address = f"127.0.0.1:{self.port}"
        argv = [*TQ_COMMAND, "web", "--brokers", brokers, "--listen", self.address, *options]
        self.process: Process = sandbox.process(f"web-{self.port}", argv)

    def start(self) -> None:
        self.process.start()
        eventually("the web server is listening", lambda: self.is_serving("/openapi.json"), self.process)

    def request(
        self, method: str, path: str, document: Any = None, *, body: bytes | None = None, **headers: str
    ) -> HttpResponse:
        """Send a request and return its response.

        ``path`` is relative to the API, unless it starts with two slashes. Underscores in header names become hyphens.
        """
        connection = http.client.HTTPConnection(self.address, timeout=40)
        request_headers = {name.replace("_", "-"): value for name, value in headers.items()}
        if document is not None:
            body = json.dumps(document).encode()
            request_headers.setdefault("Content-Type", "application/json")
        try:
            connection.request(method, path[1:] if path.startswith("//") else API + path, body, request_headers)
            response = connection.getresponse()
            return HttpResponse(response.status, {n.lower(): v for n, v in response.getheaders()}, response.read())
        finally:
            connection.close()

    def is_serving(self, path: str) -> bool:
        """Return whether a GET request for ``path`` succeeds."""
        try:
            return self.request("GET", path).status == 200
        except OSError, http.client.HTTPException:
            return False

    def submit(self, type: str, queue: str, **fields: Any) -> str:
        response = self.request("POST", "/tasks", {"type": type, "queue": queue, **fields})
        assert response.status == 201, response
        return str(response.json["id"])


def start_web_server(sandbox: Sandbox, broker: Broker, *options: str) -> WebServer:
    web = WebServer(sandbox, broker.address, *options)
    web.start()
    return web
