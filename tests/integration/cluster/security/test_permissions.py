"""Authorization of every HTTP and gRPC operation, web UI page and CLI command.

A key that is restricted to some queues learns nothing about other queues. A rejected request changes nothing, and an
operation needs only the permissions that it declares. ``tests/unit/broker/authz/test_policy.py`` tests the same rules
in more detail for the wire protocol.
"""

import re
from contextlib import closing
from http.client import HTTPConnection

import grpc
import pytest
from google.protobuf import json_format
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass

from tests.integration.cluster.processes import Sandbox, tq_within
from tests.integration.cluster.security.endpoints import HIDDEN, OTHER, PAGES, ROWS, Shop
from tq.auth.permissions import NAMES, Permission
from tq.web.api import protobuf
from tq.web.api.routes import OPERATIONS_BY_NAME

STREAMS = {"follow_task", "follow_events"}


@pytest.fixture(scope="module")
def shop(shared_sandbox: Sandbox) -> Shop:
    shop = Shop(shared_sandbox)
    for make in (Shop.task, Shop.finished_task, Shop.group, Shop.job, Shop.cron, Shop.limit, Shop.session):
        make(shop, HIDDEN)
    shop.admin.pause(HIDDEN, reason="wage")
    shop.admin.submit("pack", queue="shop")
    return shop


@pytest.fixture(scope="module")
def keys(shop: Shop) -> dict[Permission, str]:
    """An API key for each single permission."""
    return {permission: shop.admin.create_key(name, [name]).key or "" for name, permission in NAMES.items()}


def test_each_operation_has_test_arguments() -> None:
    assert ROWS.keys() | STREAMS == OPERATIONS_BY_NAME.keys()


@pytest.mark.parametrize("name", ROWS)
def test_http_reveals_nothing_about_other_queues(shop: Shop, name: str) -> None:
    key = shop.admin.create_key(f"bound-{name}", ["submit", "read", "work", "operate"], queues=["shop"]).key
    path, fields = ROWS[name](shop, HIDDEN)
    before = shop.snapshot()
    response = shop.request(key or "", name, path, fields)
    assert not shop.find_leaks(response.body.decode(), (path, fields)), response
    assert response.status < 500
    if name != "open_session":
        assert shop.snapshot() == before


@pytest.mark.parametrize("name", ROWS)
def test_rejected_http_request_changes_nothing(shop: Shop, keys: dict[Permission, str], name: str) -> None:
    """A key with a permission that the operation declares must not be rejected."""
    allowed, rejection_statuses = OPERATIONS_BY_NAME[name].permissions | Permission.ADMIN, [403]
    if name == "resolve_task":
        # It reads the task first, so it needs two permissions. A key that may read learns that it is not paused.
        allowed, rejection_statuses = Permission.ADMIN, [403, 409]
    if name == "retry_workflow":  # It also reads first.
        allowed = Permission.ADMIN
    path, fields = ROWS[name](shop, OTHER)
    before = shop.snapshot()
    for permission in keys.keys() - set(allowed):
        response = shop.request(keys[permission], name, path, fields)
        assert response.status in rejection_statuses, (permission, response)
    assert shop.snapshot() == before
    for permission in allowed:
        response = shop.request(keys[permission], name, *ROWS[name](shop, OTHER))
        assert response.status != 403, (permission, response)


def test_restricted_key_uses_and_sees_only_its_own_limits(shop: Shop) -> None:
    key = shop.admin.create_key("bound-limits", "operator", queues=["shop", "shop.*"]).key or ""
    assert shop.request(key, "set_limit", {"name": "shop.api"}, {"rate": "5/s"}).status == 200
    for name, status in (("shop.api", 201), (HIDDEN, 403)):
        task = {"type": "pack", "queue": "shop", "limits": [{"name": name}]}
        assert shop.request(key, "submit_tasks", {}, task).status == status
    assert [limit["name"] for limit in shop.request(key, "list_limits", {}, {}).json["items"]] == ["shop.api"]
    with closing(HTTPConnection(shop.broker.metrics_address, timeout=40)) as connection:
        connection.request("GET", "/metrics", headers={"Authorization": f"Bearer {key}"})
        metrics = connection.getresponse().read().decode()
    assert re.findall("^tq_limit_waiting.*", metrics, re.MULTILINE) == ['tq_limit_waiting{name="shop.api"} 1.0']


# ---- gRPC --------------------------------------------------------------------------------------------


def test_grpc_reveals_nothing_about_other_queues(shop: Shop) -> None:
    """gRPC has the same operations as HTTP, so its messages are built from the same arguments."""
    key = shop.admin.create_key("bound-grpc", ["submit", "read", "work", "operate"], queues=["shop"]).key
    pool = DescriptorPool()
    before, success_count = None, 0
    with grpc.insecure_channel(shop.grpc) as channel:
        for method in protobuf.load_service(pool).methods:
            name = "_".join(re.findall("[A-Z][a-z]*", method.name)).lower()
            if name not in ROWS:
                continue
            path, fields = ROWS[name](shop, HIDDEN)
            request = GetMessageClass(method.input_type)()
            json_format.ParseDict({**path, **fields, "filter": fields}, request, ignore_unknown_fields=True)
            call = channel.unary_unary(
                f"/{protobuf.SERVICE}/{method.name}",
                type(request).SerializeToString,
                GetMessageClass(method.output_type).FromString,
            )
            before = shop.snapshot()
            try:
                response = str(call(request, metadata=[("authorization", f"Bearer {key}")], timeout=30))
                success_count += 1
            except grpc.RpcError as error:
                response = str(error)
            assert not shop.find_leaks(response, request), (name, response)
            if name != "open_session":
                assert shop.snapshot() == before, name
    assert success_count >= 5, "the list operations must succeed"


# ---- pages and commands ------------------------------------------------------------------------------


@pytest.mark.parametrize("role", ["operator", "viewer", "app"])
def test_pages_reveal_nothing_about_other_queues(shop: Shop, role: str) -> None:
    key = shop.admin.create_key(f"page-{role}", role, queues=["shop"]).key
    for page in PAGES:
        response = shop.web.request("GET", f"/{page}", Authorization=f"Bearer {key}")
        assert response.status == 200, (page, response)
        assert not shop.find_leaks(response.body.decode(), page), page
    for page in (
        f"/tasks/{shop.task(HIDDEN)}",
        f"/groups/{shop.group(HIDDEN)}",
        f"/queues/{HIDDEN}",
        f"/limits/{HIDDEN}",
        f"/search?q={HIDDEN}",
    ):
        response = shop.web.request("GET", f"/{page}", Authorization=f"Bearer {key}")
        assert response.status in (403, 404)
        assert not shop.find_leaks(response.body.decode(), page), page


COMMANDS = (
    ("list",),
    ("list", "--tag", "wage"),
    ("queues",),
    ("workers",),
    ("cron",),
    ("jobs",),
    ("failures",),
    ("stats",),
    ("history",),
    ("doctor",),
    ("cluster-status",),
    ("queue-depth", "shop"),
    ("queues", "set", "salarie", "--max-length", "5"),
    ("cancel", "--queue", "salarie", "--yes"),
    ("submit", "--type", "wag", "--queue", "shop"),
    ("workers", "drain", "wag"),
    ("cron", "show", "wag"),
    ("limits",),
    ("limits", "show", "salarie"),
)


def test_commands_reveal_nothing_about_other_queues(shop: Shop) -> None:
    """This includes the suggestions for misspelled names."""
    key = shop.admin.create_key("bound-commands", "operator", queues=["shop"]).key or ""
    before = shop.snapshot()
    for command in COMMANDS:
        completed = tq_within(*command, brokers=shop.broker.address, TQ_API_KEY=key)
        assert not shop.find_leaks(completed.stdout + completed.stderr, command), (command, completed)
        assert "API key" not in completed.stderr or len(command) > 2, (command, completed)
    assert shop.snapshot()[1:] == before[1:]


@pytest.mark.parametrize(
    ("command", "field"),
    [
        (("cancel", "--queue", OTHER, "--yes"), 0),
        (("queues", "pause", OTHER), 1),
        (("queues", "set", OTHER, "--max-length", "77"), 1),
        (("cron", "pause", "{cron}"), 2),
        (("cron", "run", "{cron}"), 0),
        (("cron", "remove", "{cron}", "--yes"), 2),
        (("workers", "drain", "{session}"), None),
    ],
)
def test_operate_permission_is_enough_for_operator_commands(
    shop: Shop, command: tuple[str, ...], field: int | None
) -> None:
    key = shop.admin.create_key("-".join(command)[:60], ["operate"]).key or ""
    shop.task(OTHER)
    names = {"cron": shop.cron(OTHER), "session": shop.session(OTHER)}
    before = shop.snapshot()
    completed = tq_within(*[part.format(**names) for part in command], brokers=shop.broker.address, TQ_API_KEY=key)
    assert completed.returncode == 0, completed
    assert field is None or shop.snapshot()[field] != before[field]
