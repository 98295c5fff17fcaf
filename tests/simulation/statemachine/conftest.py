"""Command-line options for the state machine tests."""

import pytest


@pytest.fixture(autouse=True)
def all_heads_visible(monkeypatch: pytest.MonkeyPatch) -> None:
    """The model shows all that could be granted now. Of many with one key the machine shows a part:
    ``tests/unit/statemachine/limits/test_key_limits.py``."""
    monkeypatch.setattr("tq.statemachine.limits.key_limits.VISIBLE_HEADS_MAX", 1_000)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="write what the machine says into the scripts")
