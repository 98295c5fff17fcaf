"""The worker starts and stops at the right points of every kind of ASGI lifespan."""

from contextlib import asynccontextmanager

import pytest
from starlette.applications import Starlette

from tq.app.embedded.embedded import Lifespan

SUPPLIED = ["start", "startup.complete", "stop", "shutdown.complete"]


def build_application(kind, events):
    @asynccontextmanager
    async def own_lifespan(_application):
        if kind == "fails":
            raise LookupError
        events.append("opened")
        try:
            yield
        finally:
            events.append("closed")

    async def plain(_scope, receive, send):
        if kind == "rejects":
            raise ValueError("only HTTP")
        if kind == "omits the shutdown":
            await receive()
            await send({"type": "lifespan.startup.complete"})

    return Starlette(lifespan=own_lifespan) if kind in ("own", "fails") else plain


async def serve(kind, events, start):
    messages = iter(["lifespan.startup", "lifespan.shutdown"])

    async def receive():
        return {"type": next(messages)}

    async def send(message):
        events.append(message["type"].removeprefix("lifespan."))

    lifespan = Lifespan(receive, send, start=start, stop=lambda: events.append("stop"))
    await lifespan.run(build_application(kind, events), {"type": "lifespan", "state": {}})


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("own", ["opened", "start", "startup.complete", "stop", "closed", "shutdown.complete"]),
        ("rejects", SUPPLIED),
        ("ignores", SUPPLIED),
        ("omits the shutdown", SUPPLIED),
    ],
)
async def test_worker_runs_inside_the_lifespan(kind, expected):
    events = []
    await serve(kind, events, lambda: events.append("start"))
    assert events == expected


@pytest.mark.parametrize(
    ("kind", "expected"),
    [("own", ["opened", "startup.failed", "closed"]), ("rejects", ["startup.failed"]), ("fails", ["startup.failed"])],
)
async def test_failed_startup_is_reported_once(kind, expected):
    events = []
    with pytest.raises(LookupError):
        await serve(kind, events, lambda: [][0])
    assert events == expected
