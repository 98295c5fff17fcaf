"""Tests that follow a request through the outbox and the worker."""

from collections.abc import Iterator
from uuid import UUID, uuid4

import pytest
from fakes import FakeMailer
from fastapi.testclient import TestClient
from shop import web
from shop.models import Order
from shop.tasks import charge
from sqlalchemy.exc import IntegrityError

from tq.contrib.outbox import Relay
from tq.testing import MemoryBroker

NEW_ORDER = {"email": "a@example.org", "card": "4242", "cents": 1999}


@pytest.fixture
def client(tq_memory_broker: MemoryBroker) -> Iterator[TestClient]:
    with TestClient(web.api) as client:
        yield client


def run_outbox(relay: Relay, broker: MemoryBroker) -> None:
    """Run the tasks in the outbox, and those that they add to it."""
    while relay.send():
        broker.run_until_done()


@pytest.mark.parametrize(("card", "status"), [("4242", "paid"), ("stolen", "declined")])
def test_order_is_settled(
    client: TestClient, relay: Relay, tq_memory_broker: MemoryBroker, card: str, status: str
) -> None:
    path = f"/orders/{client.post('/orders', json=NEW_ORDER | {'card': card}).json()['id']}"
    assert client.get(path).json()["status"] == "unpaid"
    run_outbox(relay, tq_memory_broker)
    assert client.get(path).json()["status"] == status


def test_invalid_order_has_no_task(client: TestClient, relay: Relay) -> None:
    assert client.post("/orders", json=NEW_ORDER | {"delivery_day": "9999-01-01"}).status_code == 422
    assert relay.send() == 0


def test_rolled_back_order_has_no_task(
    client: TestClient, order: Order, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(web, "uuid4", lambda: order.id)  # The duplicate ID fails the commit, after the submission.
    with pytest.raises(IntegrityError):
        client.post("/orders", json=NEW_ORDER)
    assert relay.send() == 0


def test_each_request_id_reaches_its_receipt(
    client: TestClient, relay: Relay, tq_memory_broker: MemoryBroker, mailer: FakeMailer
) -> None:
    request_ids = {client.post("/orders", json=NEW_ORDER).headers["x-request-id"] for _ in range(2)}
    run_outbox(relay, tq_memory_broker)
    assert len(request_ids) == 2
    assert set(mailer.request_ids) == request_ids


def test_report_can_be_polled(client: TestClient, order: Order, tq_memory_broker: MemoryBroker) -> None:
    charge.submit(order).result()
    path = f"/reports/{client.post('/reports').json()['id']}"
    assert client.get(path).json()["percent"] == 0
    tq_memory_broker.run_until_done()
    report = client.get(path).json()
    assert (report["state"], report["percent"], report["sales"]) == ("completed", 100, {"orders": 1, "cents": 1999})


def test_only_reports_can_be_polled(client: TestClient, order: Order) -> None:
    for id in (uuid4(), UUID(charge.submit(order).id)):
        assert client.get(f"/reports/{id}").status_code == 404
