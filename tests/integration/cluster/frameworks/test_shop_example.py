"""The service from docs/examples/shop, with uvicorn, a real worker and each of its databases."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress

import httpx2
import pytest

from tests.integration.cluster.processes import ROOT, Sandbox, eventually
from tests.support.example_warnings import check_log
from tests.support.postgresql import postgresql
from tq.devserver.ports import find_free_ports

EXAMPLE = ROOT / "docs" / "examples" / "shop"
WAIT_S = 90


@pytest.fixture(params=["postgresql", pytest.param("sqlite", marks=pytest.mark.release)])
def database_url(request: pytest.FixtureRequest, sandbox: Sandbox) -> Iterator[str]:
    if request.param == "sqlite":
        yield f"sqlite+aiosqlite:///{sandbox.folder}/shop.db"
    else:
        with postgresql() as server:
            yield server.url.replace("postgresql:", "postgresql+psycopg:")


def test_order_from_an_outage_is_paid_logged_and_reported(
    sandbox: Sandbox, database_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker, (port,) = sandbox.broker(), find_free_ports(1)
    monkeypatch.setenv("DATABASE_URL", database_url)
    monkeypatch.setenv("TQ_BROKERS", broker.address)
    web = sandbox.process("web", [sys.executable, "-m", "uvicorn", "shop.web:api", "--port", str(port)], [EXAMPLE])
    web.start()
    subprocess.run([sys.executable, "-m", "alembic", "upgrade", "head"], cwd=EXAMPLE, check=True)

    with httpx2.Client(base_url=f"http://127.0.0.1:{port}", timeout=WAIT_S, trust_env=False) as client:

        def is_serving() -> bool:
            with suppress(httpx2.ConnectError):
                return client.get("/openapi.json").is_success
            return False

        eventually("the site has started", is_serving, web, WAIT_S)
        placed = client.post("/orders", json={"email": "ada@example.org", "card": "4242", "cents": 1999})
        assert placed.status_code == 202
        rejected = client.post("/reports")
        assert rejected.status_code == 503
        assert broker.address not in rejected.text

        broker.start_ready(WAIT_S)
        worker = sandbox.worker(broker, "shop.tasks", "--outbox", path=[EXAMPLE])
        worker.start()
        eventually("the receipt is sent", lambda: "ada@example.org" in worker.log.read_text(), worker, WAIT_S)
        (mail,) = [line for line in worker.log.read_text().splitlines() if "ada@example.org" in line]
        assert placed.headers["x-request-id"] in mail
        assert client.get(f"/orders/{placed.json()['id']}").json()["status"] == "paid"

        path = f"/reports/{client.post('/reports').json()['id']}"
        eventually("the report is complete", lambda: client.get(path).json().get("sales"), worker, WAIT_S)
        assert client.get(path).json()["sales"] == {"orders": 1, "cents": 1999}
    assert worker.stop() == 0
    check_log(worker.log.read_text())


def test_types_are_strict() -> None:
    """The repository's settings are as strict as the example's, and let mypy use the cache of `make check`."""
    done = subprocess.run([sys.executable, "-m", "mypy", EXAMPLE], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
