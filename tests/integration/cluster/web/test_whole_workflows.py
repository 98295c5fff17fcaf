"""Cancelling, retrying and reading a whole workflow through the CLI, the HTTP API and the web UI."""

import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any
from uuid import uuid4

import pytest

from tests.integration.cluster.http import HttpResponse
from tests.integration.cluster.processes import Sandbox, eventually, tq_within
from tests.integration.cluster.security.endpoints import HIDDEN, Shop
from tests.integration.cluster.web import workflow_tasks
from tests.integration.cluster.web.workflow_tasks import block, fan_out, step
from tq import group

ROOT = Path(__file__).parents[4]
UNFINISHED = ["pending", "waiting", "waiting"]


@pytest.fixture(scope="module")
def shop(shared_sandbox: Sandbox) -> Iterator[Shop]:
    shop = Shop(shared_sandbox)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TQ_BROKERS", shop.broker.address)
        patch.setenv("TQ_API_KEY", shop.key)
        options = ["--queues", "served", "--api-key-file", str(shared_sandbox.folder / "admin.key")]
        shared_sandbox.worker(shop.broker, workflow_tasks.__name__, *options, name="worker", path=[ROOT]).start()
        yield shop
        workflow_tasks.app.close()


def run(shop: Shop, *arguments: str, key: str | None = None) -> CompletedProcess[str]:
    return tq_within(*arguments, brokers=shop.broker.address, TQ_API_KEY=key or shop.key)


def request(shop: Shop, method: str, path: str, document: Any = None, key: str | None = None) -> HttpResponse:
    return shop.web.request(method, path, document, Authorization=f"Bearer {key or shop.key}")


def list_buttons(shop: Shop, path: str, key: str | None = None) -> list[str]:
    response = request(shop, "GET", f"/{path}", key=key)
    assert response.status == 200
    return re.findall(r'/do/(\w+)_workflow"[^>]* data-confirm', response.body.decode())


def click(shop: Shop, action: str, id: str, key: str | None = None, **headers: str) -> HttpResponse:
    form = f"id={id}&enclosing=true&once={uuid4()}".encode()
    headers["Authorization"] = f"Bearer {key or shop.key}"
    return shop.web.request("POST", f"//do/{action}_workflow", body=form, **headers)


def submit(shop: Shop, workflow: Any) -> list[str]:
    return [info.id for info in shop.admin.workflow(workflow.submit().id).steps]


def submit_chain(shop: Shop) -> list[str]:
    return submit(shop, step.task().then(step).then(step))


def read_states(shop: Shop, ids: list[str]) -> list[str]:
    return [shop.admin.get(id).state for id in ids]


def list_members(shop: Shop, id: str) -> list[str]:
    return [member.id for member in shop.admin.group_members(id).tasks]


def wait_for_state(shop: Shop, id: str, state: str) -> None:
    eventually(f"the task is {state}", lambda: shop.admin.get(id).state == state, shop.broker)


def submit_returning_task(shop: Shop) -> tuple[str, list[str]]:
    """Return the ID of a task that has returned a workflow, and the IDs of that workflow's tasks."""
    owner = fan_out.submit().id
    wait_for_state(shop, owner, "waiting")
    last = shop.admin.explain(owner).facts["waits_for"][0][0]
    return owner, [*list_members(shop, shop.admin.workflow(last, enclosing=True).steps[0].id), last]


def list_continuing(result: CompletedProcess[str]) -> list[str]:
    assert result.returncode == 0, result
    return re.findall(r"^  (\S{36})  ", result.stderr, re.MULTILINE)


Change = Callable[[Shop, str, str], bool]
INTERFACES: dict[str, Change] = {
    "cli": lambda shop, action, id: run(shop, action, "--workflow", id).returncode == 0,
    "http": lambda shop, action, id: (
        request(shop, "POST", f"/workflows/{id}/{action}", {"enclosing": True}).status == 200
    ),
    "ui": lambda shop, action, id: "=%21" not in click(shop, action, id).headers["set-cookie"],
}
each_interface = pytest.mark.parametrize("change", INTERFACES.values(), ids=INTERFACES)


@each_interface
def test_any_step_selects_the_whole_chain(shop: Shop, change: Change) -> None:
    ids = submit_chain(shop)
    for id in ids:
        assert change(shop, "cancel", id)
        assert read_states(shop, ids) == ["cancelled"] * 3
        assert change(shop, "retry", id)
        assert read_states(shop, ids) == UNFINISHED
    assert not change(shop, "retry", ids[0])


@each_interface
def test_returned_workflow_changes_together_with_its_task(shop: Shop, change: Change) -> None:
    owner, ids = submit_returning_task(shop)
    for id in (owner, ids[0], ids[-1]):
        assert change(shop, "cancel", id)
        eventually("all are cancelled", lambda: set(read_states(shop, [owner, *ids])) == {"cancelled"}, shop.broker)
        assert change(shop, "retry", id)
        eventually(
            "all resume", lambda: read_states(shop, [*ids, owner]) == ["pending"] * 2 + ["waiting"] * 2, shop.broker
        )


def test_step_that_has_returned_a_workflow_selects_the_outer_one(shop: Shop) -> None:
    outer, last = submit(shop, group([fan_out.task(), step.task()]).then(step))
    owner, sibling = list_members(shop, outer)
    wait_for_state(shop, owner, "waiting")
    assert request(shop, "POST", f"/workflows/{owner}/cancel").json["id"] == owner
    assert read_states(shop, [sibling]) == ["pending"], "without `enclosing`, HTTP follows `app.workflow`"
    (row,) = json.loads(run(shop, "cancel", "--workflow", owner, "-o", "json").stdout)
    assert row == {"id": owner, "workflow": last, "state": "cancelled", "error": None}
    wait_for_state(shop, sibling, "cancelled")


def test_unknown_purged_and_unrecorded_workflows_are_rejected(shop: Shop) -> None:
    purged = submit_chain(shop)
    shop.admin.cancel_workflow(purged[-1])
    shop.admin.purge_many(purged[::-1])
    unrecorded = shop.admin.submit("t", depends_on=[shop.admin.submit("t").id]).id
    for id, status, code in (
        (str(uuid4()), 404, "NOT_FOUND"),
        (purged[-1], 404, "NOT_FOUND"),
        (unrecorded, 409, "INVALID_STATE"),
    ):
        assert request(shop, "GET", f"/workflows/{id}").status == status
        for action in ("cancel", "retry"):
            assert request(shop, "POST", f"/workflows/{id}/{action}").status == status
            assert not INTERFACES["ui"](shop, action, id)
            assert run(shop, action, "--workflow", id, "--dry-run").returncode == 1
            result = run(shop, action, "--workflow", id, "-o", "json")
            assert (result.returncode, json.loads(result.stdout)[0]["error"]["code"]) == (1, code)
    assert list_buttons(shop, f"/tasks/{unrecorded}") == []
    assert run(shop, "cancel", unrecorded).stderr == ""


def test_restricted_key_gains_no_access(shop: Shop) -> None:
    key = shop.admin.create_key("idle-only", "operator", queues=["idle"]).key
    ids = submit(shop, step.task().then(step.options(queue=HIDDEN)).then(step))
    first, hidden, last = ids
    for action in ("cancel", "retry"):
        before, texts = read_states(shop, ids), []
        for id in (first, last):
            result = run(shop, action, "--workflow", id, key=key)
            responses = [
                request(shop, "GET", f"/workflows/{id}?enclosing=true", key=key),
                request(shop, "POST", f"/workflows/{id}/{action}", {"enclosing": True}, key),
                click(shop, action, id, key),
            ]
            assert result.returncode != 0
            assert [response.status for response in responses] == [403] * 3
            assert list_buttons(shop, f"/tasks/{id}", key) == []
            responses.append(request(shop, "GET", f"//workflows/{id}", key=key))
            assert b'data-key="hidden"' in responses[-1].body
            texts += [result.stdout, result.stderr, *[response.body.decode() for response in responses]]
        assert not re.search(f"{HIDDEN}|{hidden}|{hidden.replace('-', '')}", "".join(texts))
        assert read_states(shop, ids) == before
        plain = run(shop, "cancel", last, key=key)
        assert (plain.returncode, plain.stderr) == (0, "")
        shop.admin.cancel_workflow(last)
    assert run(shop, "cancel", "--workflow", submit_chain(shop)[0], key=key).returncode == 0


# ---- CLI ---------------------------------------------------------------------------------------------


def test_several_ids_change_each_workflow_once(shop: Shop) -> None:
    ids = submit_chain(shop)
    preview = run(shop, "cancel", "--workflow", *ids, "--dry-run", "-o", "json")
    assert [row["id"] for row in json.loads(preview.stdout)] == ids
    assert read_states(shop, ids) == UNFINISHED
    assert run(shop, "cancel", "--workflow", str(uuid4()), *ids).returncode == 1
    assert read_states(shop, ids) == ["cancelled"] * 3
    assert run(shop, "retry", "--workflow", *ids, "--delay", "1h").returncode == 0
    assert read_states(shop, ids) == ["scheduled", "waiting", "waiting"]


def test_wait_covers_the_earlier_steps(shop: Shop) -> None:
    ids = submit(shop, block.task().then(step))
    wait_for_state(shop, ids[0], "running")
    assert run(shop, "cancel", "--workflow", ids[1], "--wait", "60s", "--grace", "1s").returncode == 0
    assert read_states(shop, ids) == ["cancelled"] * 2


@pytest.mark.parametrize("position", range(3))
def test_plain_cancellation_lists_the_earlier_steps(shop: Shop, position: int) -> None:
    ids = submit_chain(shop)
    result = run(shop, "cancel", ids[position])
    assert result.stdout.splitlines()[1:] == [f"{ids[position]}\tcancelled"]
    assert list_continuing(result) == ids[:position]
    assert (f"`tq cancel --workflow {ids[position]}`" in result.stderr) == bool(position)


@pytest.mark.parametrize(("failed", "continuing_count"), [("stop", 1), ("skip", 2)])
def test_step_after_a_cancelled_member_continues_only_if_tolerant(
    shop: Shop, failed: Any, continuing_count: int
) -> None:
    ids = submit(shop, group([step.task(1), step.task(2)], failed=failed).then(step))
    assert list_continuing(run(shop, "cancel", list_members(shop, ids[0])[0])) == ids[:continuing_count]


def test_plain_cancellation_has_no_note_if_nothing_continues(shop: Shop) -> None:
    running = submit(shop, block.task().then(step))[0]
    member = list_members(shop, submit(shop, group([block.task()]).then(step))[0])[0]
    for id in (running, member):
        wait_for_state(shop, id, "running")
    for id in (running, member, step.submit().id, submit_returning_task(shop)[0]):
        result = run(shop, "cancel", id)
        assert (result.returncode, result.stderr) == (0, "")


# ---- HTTP and web UI ---------------------------------------------------------------------------------


def test_progress(shop: Shop) -> None:
    first, _second, last = submit_chain(shop)
    progress = request(shop, "GET", f"/workflows/{last}").json
    assert (progress["id"], progress["state"], progress["total"]) == (last, "running", 3)
    assert (progress["members"]["pending"], progress["members"]["waiting"]) == (1, 2)
    assert request(shop, "GET", f"/workflows/{first}").status == 409
    assert request(shop, "GET", f"/workflows/{first}?enclosing=true").json["id"] == last


def test_pages_offer_the_actions_that_apply(shop: Shop) -> None:
    owner, ids = submit_returning_task(shop)
    pages = [*[f"/tasks/{id}" for id in (owner, *ids)], f"/groups/{shop.admin.get(ids[0]).group}"]
    viewer, app = (shop.admin.create_key(f"buttons-{role}", role).key for role in ("viewer", "app"))
    assert [list_buttons(shop, page) for page in pages] == [["cancel"]] * len(pages)
    assert list_buttons(shop, pages[0], viewer) == []
    assert click(shop, "cancel", owner, viewer).status == 403
    assert click(shop, "cancel", owner, Sec_Fetch_Site="cross-site").status == 403
    assert read_states(shop, [owner]) == ["waiting"]
    click(shop, "cancel", owner, app)
    eventually("the workflow is cancelled", lambda: set(read_states(shop, ids)) == {"cancelled"}, shop.broker)
    assert [list_buttons(shop, page) for page in pages] == [["retry"]] * len(pages)
    assert list_buttons(shop, pages[0], app) == []
    assert click(shop, "retry", owner, app).status == 403
    assert list_buttons(shop, f"/tasks/{step.submit().id}") == []
