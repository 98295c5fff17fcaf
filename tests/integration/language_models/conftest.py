"""A local HTTP server for the SDKs."""

import threading
from collections.abc import Callable, Iterator
from wsgiref.simple_server import WSGIRequestHandler, make_server
from wsgiref.types import WSGIApplication

import pytest

from tests.support.programs import require_sdks


class QuietHandler(WSGIRequestHandler):
    def log_message(self, format: str, *args: object) -> None: ...


@pytest.fixture
def serve(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[WSGIApplication], None]]:
    """Point both SDKs at a local server, and return the function that sets its application."""
    require_sdks()
    with make_server("127.0.0.1", 0, lambda *_: [], handler_class=QuietHandler) as server:
        for vendor in ("OPENAI", "ANTHROPIC"):
            monkeypatch.setenv(f"{vendor}_BASE_URL", f"http://127.0.0.1:{server.server_port}")
            monkeypatch.setenv(f"{vendor}_API_KEY", "test")
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server.set_app
        server.shutdown()
