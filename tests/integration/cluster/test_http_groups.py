"""Groups by HTTP, and their page."""

from __future__ import annotations

from uuid import uuid4

import pytest

from tests.integration.cluster.http import Web, started
from tests.integration.cluster.processes import Broker, Ground
from tq import Client, GroupSpec, TaskSpec

HOSTILE = '<script>"x"</script>'


@pytest.fixture(scope="module")
def web(shared_ground: Ground, shared_broker: Broker) -> Web:
    return started(shared_ground, shared_broker)


def submit(client: Client, queue: str, count: int) -> tuple[str, list[str]]:
    """All of them wait for the first one."""
    ids, group = [str(uuid4()) for _ in range(count)], str(uuid4())
    specs = [TaskSpec(HOSTILE, b"", queue, id=id, depends_on=ids[:1] if id != ids[0] else ()) for id in ids]
    client.submit_groups(specs, [GroupSpec(group, ids, "nightly <import>")])
    return group, ids


def test_a_group_and_its_members(web: Web, client: Client, queue: str) -> None:
    group, ids = submit(client, queue, 3)
    found = web.ask("GET", f"/groups/{group}").json
    assert (found["name"], found["state"], found["total"]) == ("nightly <import>", "running", 3)
    assert (found["members"]["pending"], found["members"]["waiting"]) == (1, 2)
    first = web.ask("GET", f"/groups/{group}/members?limit=2").json
    second = web.ask("GET", f"/groups/{group}/members?limit=2&cursor={first['next']}").json
    assert [task["id"] for task in first["items"] + second["items"]] == ids
    assert web.ask("POST", f"/tasks/{group}/cancel").status == 200
    assert web.ask("GET", f"/groups/{group}?wait=20").json["state"] == "cancelled"
    assert web.ask("GET", f"/groups/{uuid4()}").status == 404
    assert web.ask("GET", f"/groups/{ids[0]}").status == 400


def test_its_page_shows_who_waits_for_whom(web: Web, client: Client, queue: str) -> None:
    group, ids = submit(client, queue, 3)
    moved = web.ask("GET", f"//tasks/{group}")
    assert (moved.status, moved.headers["location"]) == (303, f"/groups/{group}")
    page = web.ask("GET", f"//groups/{group}").body.decode()
    assert "nightly &lt;import&gt;" in page
    assert HOSTILE not in page
    assert page.count('class="edge success"') == 2
    assert page.count('<rect class="after"') == 2, "over time, too"
    assert f'href="/tasks/{ids[0]}"' in page
    assert f'href="/groups/{group}"' in web.ask("GET", f"//tasks/{ids[0]}").body.decode()


def test_a_large_group_is_counted_by_type(web: Web, client: Client, queue: str) -> None:
    group, _ids = submit(client, queue, 300)
    page = web.ask("GET", f"//groups/{group}").body.decode()
    assert "<svg data-live" not in page
    assert "Members by type" in page
    assert "<dd>300</dd>" in page
    assert f"/groups/{group}?cursor=" in page
