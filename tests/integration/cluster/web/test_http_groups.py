"""Groups in the HTTP API and the web UI."""

from uuid import uuid4

import pytest

from tests.integration.cluster.http import WebServer, start_web_server
from tests.integration.cluster.processes import Broker, Sandbox
from tq import Client, GroupSpec, TaskSpec

HOSTILE = '<script>"x"</script>'


@pytest.fixture(scope="module")
def web(shared_sandbox: Sandbox, shared_broker: Broker) -> WebServer:
    return start_web_server(shared_sandbox, shared_broker)


def submit(client: Client, queue: str, count: int) -> tuple[str, list[str]]:
    """Submit a group in which every other member depends on the first, and return the group and member IDs."""
    ids, group = [str(uuid4()) for _ in range(count)], str(uuid4())
    specs = [TaskSpec(HOSTILE, b"", queue, id=id, depends_on=ids[:1] if id != ids[0] else ()) for id in ids]
    client.submit_groups(specs, [GroupSpec(group, ids, "nightly <import>")])
    return group, ids


def test_group_and_its_members(web: WebServer, client: Client, queue: str) -> None:
    group, ids = submit(client, queue, 3)
    info = web.request("GET", f"/groups/{group}").json
    assert (info["name"], info["state"], info["total"]) == ("nightly <import>", "running", 3)
    assert (info["members"]["pending"], info["members"]["waiting"]) == (1, 2)
    first = web.request("GET", f"/groups/{group}/members?limit=2").json
    second = web.request("GET", f"/groups/{group}/members?limit=2&cursor={first['next']}").json
    assert [task["id"] for task in first["items"] + second["items"]] == ids
    assert web.request("POST", f"/tasks/{group}/cancel").status == 200
    assert web.request("GET", f"/groups/{group}?wait=20").json["state"] == "cancelled"
    assert web.request("GET", f"/groups/{uuid4()}").status == 404
    assert web.request("GET", f"/groups/{ids[0]}").status == 400


def test_group_page_shows_dependencies(web: WebServer, client: Client, queue: str) -> None:
    group, ids = submit(client, queue, 3)
    redirect = web.request("GET", f"//tasks/{group}")
    assert (redirect.status, redirect.headers["location"]) == (303, f"/groups/{group}")
    page = web.request("GET", f"//groups/{group}").body.decode()
    assert "nightly &lt;import&gt;" in page
    assert HOSTILE not in page
    assert page.count('class="edge success"') == 2
    assert page.count('<rect class="after"') == 2, "the timeline must also show the dependencies"
    assert f'href="/tasks/{ids[0]}"' in page
    assert f'href="/groups/{group}"' in web.request("GET", f"//tasks/{ids[0]}").body.decode()


def test_large_group_is_counted_by_type(web: WebServer, client: Client, queue: str) -> None:
    group, _ids = submit(client, queue, 300)
    page = web.request("GET", f"//groups/{group}").body.decode()
    assert "<svg data-part" not in page
    assert "Members by type" in page
    assert "<dd>300</dd>" in page
    assert f"/groups/{group}?cursor=" in page
