"""A task never gets another request's tenant, with the real django-tenants, PostgreSQL and uvicorn."""

import json
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection
from importlib.util import find_spec
from typing import Any

import pytest

from tests.integration.cluster.pages import blocks
from tests.integration.cluster.processes import ROOT, Sandbox, eventually, find_free_ports
from tests.support.postgresql import postgresql
from tq import Client

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(find_spec("django_tenants") is None, reason="run `make test-release` to install the libraries"),
]
SITE = "tests.integration.libraries.tenant_site"
WAIT_S = 120.0


class Site:
    def __init__(self, sandbox: Sandbox, client: Client, environ: dict[str, str], workers: int) -> None:
        self.client, self.workers, (self._port,) = client, workers, find_free_ports(1)
        options = ["--factory", "--port", str(self._port), "--workers", str(workers), "--lifespan", "off"]
        commands = {
            "create": [f"{SITE}.create"],
            "web": ["uvicorn", "django.core.asgi:get_asgi_application", *options],
            "worker": ["django", "tq_worker"],
        }
        if workers == 1:  # Like Gunicorn and Daphne, this server loads Django before it starts its event loop.
            (sandbox.folder / "serve.py").write_text(
                "import uvicorn\nfrom django.core.asgi import get_asgi_application\n"
                f"uvicorn.run(get_asgi_application(), port={self._port}, lifespan='off')\n"
            )
            commands["web"] = ["serve"]
        create, self.web, worker = (
            sandbox.process(name, [sys.executable, "-m", *command], [ROOT, sandbox.folder], environ)
            for name, command in commands.items()
        )
        create.start()
        assert create.wait(WAIT_S) == 0, create.tail()
        self.web.start()
        worker.start()

    def get(self, tenant: str, path: str) -> dict[str, Any]:
        with closing(HTTPConnection("127.0.0.1", self._port, timeout=WAIT_S)) as connection:
            connection.request("GET", path, headers={"Host": tenant})
            response = connection.getresponse()
            assert response.status == 200, self.web.tail()
            return json.load(response)

    def activate_everywhere(self, tenant: str) -> None:
        """Select a tenant on a coroutine's connection in each of the server's processes."""
        pids = set()

        def has_reached_all() -> bool:
            with suppress(ConnectionRefusedError):
                pids.add(self.get(tenant, "/activate")["pid"])
            return len(pids) == self.workers

        eventually("each process has served a request", has_reached_all, self.web, WAIT_S)

    def headers(self, name: str, ids: list[str]) -> list[str]:
        return [self.client.get(id).headers[name] for id in ids]

    def result(self, id: str) -> Any:
        task = self.client.wait(id, WAIT_S)
        assert task.state == "completed", task
        return json.loads(task.result)


@pytest.fixture(scope="module", params=[2, 1])
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    workers = request.param
    with postgresql() as server, Sandbox("tq-test-") as sandbox:
        page = blocks(ROOT / "docs/integrations/django.md")
        (recipe,) = (text for _, text in page if text.startswith("# tenancy.py"))
        (sandbox.folder / "tenancy.py").write_text(recipe)
        broker = sandbox.broker()
        broker.start_ready()
        environ = {"TQ_BROKERS": broker.address, "DJANGO_SETTINGS_MODULE": f"{SITE}.settings"}
        environ |= {"SOCKET_DIRECTORY": server.folder}
        with Client(broker.address) as client:
            yield Site(sandbox, client, environ, workers)


@pytest.mark.parametrize("tenant", ["acme", "bolt", "public"])
def test_tasks_get_the_tenant_of_their_own_request(site: Site, tenant: str) -> None:
    site.activate_everywhere("acme")
    ids = site.get(tenant, "/submit")["ids"]
    assert site.headers("schema", ids) == site.headers("tenant", ids) == [tenant] * 3
    assert [site.result(id) for id in ids[1:]] == [tenant] * 2


def test_a_view_selects_another_tenant_only_on_a_connection_of_its_own(site: Site) -> None:
    site.activate_everywhere("acme")
    ids = site.get("acme", "/submit?schema=bolt")["ids"]
    assert site.headers("schema", ids) == ["bolt" if site.workers == 1 else "acme"] * 3


def test_children_get_the_tenant_that_their_parents_coroutine_has_selected(site: Site) -> None:
    schemas = ["acme", "bolt"]
    payloads = [json.dumps({"schema": schema}).encode() for schema in schemas]
    parents = [site.client.submit("parent", payload, content_type="application/json") for payload in payloads]
    assert site.headers("schema", [site.result(parent.id) for parent in parents]) == schemas
