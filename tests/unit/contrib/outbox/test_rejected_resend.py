"""A row stays marked as possibly sent if the brokers reject only a resent copy of it."""

import sqlite3
from contextlib import suppress

import pytest

from tests.support.outbox import begin_outbox
from tests.unit.contrib.outbox.fixtures import app, broker, connection, double, url
from tq.client.models import Submitted
from tq.contrib.outbox import Relay, relay
from tq.errors import DiskFull, InvalidRequest, QueueFull, TqError

__all__ = ["broker", "connection", "url"]


@pytest.mark.usefixtures("broker")
@pytest.mark.parametrize("is_resent", [True, False])
@pytest.mark.parametrize("cls", [DiskFull, InvalidRequest, QueueFull])
def test_mark_stays_only_after_a_resend(
    url: str, connection: sqlite3.Connection, monkeypatch: pytest.MonkeyPatch, cls: type[TqError], is_resent: bool
) -> None:
    def reject(_client, rows, *_arguments):
        if len(rows) == 1:  # The relay has split the request.
            return [Submitted(bytes(16), "invalid", None, InvalidRequest("no"))]
        error = cls("no", detail={"sent": is_resent})
        if cls is QueueFull:
            return [Submitted(bytes(16), "unknown" if is_resent else "queue_full", None, error)] * 2
        raise error

    monkeypatch.setattr(relay, "_send", reject)
    with connection, begin_outbox(connection):
        double.submit(1)
        double.submit(2)
    with suppress(DiskFull):
        Relay(url, app).send()
    assert connection.execute("SELECT sent_ms IS NOT NULL FROM tq_outbox").fetchall() == [(is_resent,)] * 2
