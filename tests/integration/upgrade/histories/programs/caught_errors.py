"""Tasks that catch a step's error and pass its text to another step. Releases from 0.7.0 on can run them."""

from pathlib import Path
from types import SimpleNamespace

from ledger import record

from tq import App, current, step

app = App(runtime="asyncio")
approved = app.promise("approved", bool)


class ClientError(Exception):
    def __init__(self, message, response):
        super().__init__(message)
        self.response = response


ERRORS = {
    "builtin": ValueError("declined"),
    "container": KeyError(("report", Path("a"))),
    "containers": ValueError("missing", [Path("a")]),
    "credential": ValueError({"Authorization": "Bearer canary0123456789"}),
    "http": ClientError("throttled", SimpleNamespace(status_code=429, headers={"Retry-After": "7"})),
    # Like boto3, this creates the class at run time.
    "generated": type("NoSuchKey", (ClientError,), {})("no such key", {"Error": {"Code": "NoSuchKey"}}),
}


@step
async def fetch(error: str) -> None:
    record(current().id, "fetch")
    raise ERRORS[error]


@step
async def report(text: str) -> None:
    record(current().id, "report")


async def handle(error: str) -> None:
    try:
        await fetch(error)
    except Exception as caught:  # noqa: BLE001  # The class depends on the release.
        await report(str(caught))
    await approved.task(key="k")


app.durable_task(name="durable")(handle)
app.task(name="plain")(handle)
