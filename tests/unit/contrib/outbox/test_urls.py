"""The relay accepts the database URL that the application uses."""

from __future__ import annotations

import psycopg
import pytest

from tq.contrib.outbox import create_tables
from tq.errors import ConfigError


@pytest.mark.parametrize(
    ("query", "mode"),
    [("ssl=require", "require"), ("port=1&ssl=verify-full", "verify-full"), ("ssl=true", "require")],
)
def test_the_tls_mode_reaches_the_driver(query: str, mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    modes: list[str] = []

    def connect(*, sslmode: str, **_parameters: object) -> None:
        modes.append(sslmode)
        raise psycopg.OperationalError

    monkeypatch.setattr(psycopg, "connect", connect)
    with pytest.raises(ConfigError):
        create_tables(f"postgresql+asyncpg://shop@127.0.0.1:1/shop?{query}")
    assert modes == [mode]
