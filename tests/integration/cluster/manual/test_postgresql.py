"""Run the fencing token example in docs/guides/idempotency.md against a real PostgreSQL server."""

from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from tests.integration.cluster.pages import blocks
from tests.integration.cluster.processes import ROOT
from tests.support.postgresql import postgresql


@pytest.fixture
def connection() -> Iterator[Any]:
    with postgresql() as server, psycopg.connect(server.url) as connection:
        yield connection


def test_write_with_a_stale_fencing_token_is_rejected(connection: Any) -> None:
    page = blocks(ROOT / "docs" / "guides" / "idempotency.md")
    (source,) = [text for _language, text in page if text.startswith("# fenced.py\n")]
    namespace: dict[str, Any] = {}
    exec(source, namespace)
    save = namespace["save"]
    connection.execute("CREATE TABLE documents (name TEXT PRIMARY KEY, text TEXT, fence BIGINT NOT NULL)")
    highest = (1 << 63) - 1
    assert save(connection, "a", "first", 1024)
    assert save(connection, "a", "second", highest)
    assert save(connection, "a", "second, final", highest)
    assert not save(connection, "a", "first, late", 1024)
    assert connection.execute("SELECT text, fence FROM documents").fetchall() == [("second, final", highest)]
