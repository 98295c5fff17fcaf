from __future__ import annotations

from collections.abc import Iterator

import pytest
from shop import bank, tasks

from tq import App


@pytest.fixture
def tq_app() -> App:
    """Return the app that tq's pytest fixtures use."""
    return tasks.app


@pytest.fixture(autouse=True)
def reset_services(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(bank, "BANK", bank.Bank())
    yield
    tasks.MAIL.clear()
