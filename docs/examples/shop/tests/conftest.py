"""Gives each test its own database, bank and mailer."""

import asyncio
from pathlib import Path
from uuid import uuid4

import pytest
from alembic import command
from alembic.config import Config
from fakes import FakeMailer
from shop.database import OrderRow, connect
from shop.models import Order
from shop.services import Bank
from shop.tasks import app

from tq import App
from tq.contrib.outbox import Relay


@pytest.fixture
def alembic() -> Config:
    return Config(toml_file=Path(__file__).parents[1] / "pyproject.toml")


@pytest.fixture
def database_url(alembic: Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    url = f"sqlite+aiosqlite:///{tmp_path / 'shop.db'}"
    monkeypatch.setenv("DATABASE_URL", url)
    command.upgrade(alembic, "head")
    return url


@pytest.fixture
def bank() -> Bank:
    return Bank()


@pytest.fixture
def mailer() -> FakeMailer:
    return FakeMailer()


@pytest.fixture
def tq_app(bank: Bank, mailer: FakeMailer, database_url: str, monkeypatch: pytest.MonkeyPatch) -> App:
    """Return the app for tq's fixtures. Its resources are replaced before a test worker creates them."""
    monkeypatch.setitem(app.resources, "bank", lambda: bank)
    monkeypatch.setitem(app.resources, "mailer", lambda: mailer)
    return app


@pytest.fixture
def relay(tq_app: App, database_url: str) -> Relay:
    """Return a relay whose ``send()`` moves the outbox's tasks to the test broker."""
    return Relay(database_url, tq_app)


@pytest.fixture
def order(database_url: str) -> Order:
    """Store an unpaid order."""
    order = Order(id=uuid4(), email="a@example.org", card="4242", cents=1999)

    async def store() -> None:
        async with connect() as sessions, sessions.begin() as session:
            session.add(OrderRow(id=order.id, email=order.email, cents=order.cents))

    asyncio.run(store())
    return order
