"""A local server that receives envelopes from the Sentry SDK."""

import gzip
import json
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from queue import SimpleQueue
from threading import Thread
from typing import Any


class SentryServer:
    """Collects error events and cron check-ins in the order of their arrival."""

    def __init__(self, port: int) -> None:
        self.dsn = f"http://key@127.0.0.1:{port}/1"
        self.events: SimpleQueue[dict[str, Any]] = SimpleQueue()
        self.check_ins: SimpleQueue[dict[str, Any]] = SimpleQueue()

    def parse_envelope(self, envelope: bytes) -> None:
        """Parse an envelope: a header line, followed by items that each have a header line and a body."""
        _head, _, rest = envelope.partition(b"\n")
        while rest:
            item, _, rest = rest.partition(b"\n")
            item_header = json.loads(item)
            size = item_header.get("length", rest.find(b"\n") % (len(rest) + 1))
            if item_header["type"] == "event":
                self.events.put(json.loads(rest[:size]))
            elif item_header["type"] == "check_in":
                self.check_ins.put(json.loads(rest[:size]))
            rest = rest[size + 1 :]


@contextmanager
def sentry_server() -> Iterator[SentryServer]:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            server.parse_envelope(gzip.decompress(body) if self.headers.get("Content-Encoding") == "gzip" else body)
            self.send_response(200)
            self.send_header("Content-Length", "2")
            self.end_headers()
            self.wfile.write(b"{}")

        def log_message(self, *args: object) -> None: ...

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as http:
        server = SentryServer(http.server_port)
        thread = Thread(target=http.serve_forever)
        thread.start()
        try:
            yield server
        finally:
            http.shutdown()
            thread.join()
