"""Authorization of every HTTP and gRPC operation, web UI page and CLI command.

A key that is restricted to some queues learns nothing about other queues. A rejected request changes nothing, and an
operation needs only the permissions that it declares. ``tests/unit/broker/authz/test_policy.py`` tests the same rules
in more detail for the wire protocol.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from typing import Any
from urllib.parse import quote, urlencode

import grpc
import pytest
from google.protobuf import json_format
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass

from tests.integration.cluster.http import HttpResponse, WebServer
from tests.integration.cluster.processes import SHORT_LEASES, Sandbox, eventually, find_free_ports, tq_within
from tq import Client
from tq.auth import api_keys
from tq.auth.permissions import NAMES, Permission
from tq.client.operations.groups import GroupSpec
from tq.client.specs import TaskSpec
from tq.system import RealRandom
from tq.web.api import protobuf
from tq.web.api.routes import OPERATIONS_BY_NAME

EVERY_DAY = "0 3 * * *"
HIDDEN, OTHER = "salaries", "others"
"""``OTHER`` is the queue for tests of unrestricted keys."""


class Shop:
    """A broker that requires API keys.

    Every object in the queue ``salaries`` contains the word ``wage`` or has its ID in ``ids``, so that a leak can be
    detected.
    """

    def __init__(self, sandbox: Sandbox) -> None:
        self.key = api_keys.new(RealRandom()).text
        file = sandbox.folder / "admin.key"
        file.write_text(self.key)
        file.chmod(0o600)
        leases = {"leases": {"lease_ms": 600_000, "heartbeat_ms": 200_000, "session_ms": 600_000}}
        auth = {"required": True, "admin_key_file": str(file)}
        self.broker = sandbox.broker({**SHORT_LEASES, **leases, "auth": auth})
        self.broker.start_ready()
        self.admin = Client(self.broker.address, api_key=self.key)
        self.grpc = f"127.0.0.1:{find_free_ports(1)[0]}"
        self.web = WebServer(sandbox, self.broker.address, "--grpc", self.grpc)
        self.web.process.start()
        eventually("the web server is listening", lambda: self.web.is_serving("/openapi.json"), self.web.process)
        self.ids: set[str] = set()
        self._count = 0

    # ---- object factories --------------------------------------------------------------------------

    def track_id(self, id: str) -> str:
        self.ids.add(id)
        return id

    def name(self) -> str:
        self._count += 1
        return f"wage-{self._count}"

    def task(self, queue: str) -> str:
        return self.track_id(self.admin.submit("wage", queue=queue, tags=["wage"]).id)

    def finished_task(self, queue: str) -> str:
        id = self.task(queue)
        self.admin.cancel(id)
        return id

    def promise(self, queue: str) -> str:
        return self.track_id(self.admin.submit("wage", queue=queue, promise=True).id)

    def group(self, queue: str) -> str:
        group, task = self.admin.new_ids(2)
        self.admin.submit_groups([TaskSpec("wage", id=task, queue=queue)], [GroupSpec(group, [task], name="wage")])
        self.track_id(task)
        return self.track_id(group)

    def job(self, queue: str) -> str:
        self.admin.cancel_where(queue=queue, type="nothing")
        return self.track_id(self.admin.jobs(limit=1)[0].operation)

    def cron(self, queue: str) -> str:
        name = self.name()
        self.admin.set_cron(name, EVERY_DAY, "wage", queue=queue)
        return name

    def limit(self, queue: str) -> str:
        """Create a limit that is named like the queue, because API keys match both with the same patterns."""
        self.admin.set_limit(queue, rate="5/s")
        self.admin.set_limit(queue, key="wage", rate="1/s")
        return queue

    def new_key(self) -> str:
        return self.admin.create_key(self.name()).name

    def session(self, queue: str) -> str:
        document = {"types": ["wage"], "queues": [queue], "name": self.name()}
        return self.track_id(self.request(self.key, "open_session", {}, document).json["id"])

    # ---- requests ----------------------------------------------------------------------------------

    def request(self, key: str, name: str, path: dict[str, str], fields: Any) -> HttpResponse:
        operation = OPERATIONS_BY_NAME[name]
        address = operation.path
        for field, value in path.items():
            address = address.replace(f"{{{field}}}", quote(value, safe=""))
        if operation.has_json_body:
            return self.web.request(operation.method, address, fields, Authorization=f"Bearer {key}")
        return self.web.request(
            operation.method, f"{address}?{urlencode(fields, doseq=True)}", Authorization=f"Bearer {key}"
        )

    def find_leaks(self, text: str, request: object) -> list[str]:
        """Return the markers of the hidden queue that appear in ``text`` but not in ``request``."""
        return [marker for marker in (HIDDEN, "wage", *self.ids) if marker in text and marker not in str(request)]

    def snapshot(self) -> tuple[Any, ...]:
        """Return a snapshot of all state that a request can change."""
        admin = self.admin
        return (
            sorted((task.id, task.state, task.attempt) for task in admin.list(limit=1_000).tasks),
            [(queue.name, str(queue.settings)) for queue in admin.queues()],
            [(cron.name, cron.expression, cron.paused) for cron in admin.crons()],
            [(key.name, key.ended_at, key.old_secret_until) for key in admin.list_keys()],
            [(limit.name, limit.value, limit.resumes_at) for limit in admin.limits()],
            sorted(worker.session for worker in admin.workers()),
            len(admin.jobs(limit=1_000)),
        )


Arguments = Callable[[Shop, str], tuple[dict[str, str], Any]]
"""A function that returns an operation's path parameters and other fields for a queue."""


def on_object(make: Callable[[Shop, str], str], field: str = "id", **fields: Any) -> Arguments:
    return lambda shop, queue: ({field: make(shop, queue)}, fields)


def on_session(**fields: Any) -> Arguments:
    def make(shop: Shop, queue: str) -> tuple[dict[str, str], Any]:
        return {"id": shop.session(queue)}, {
            name: value(shop, queue) if callable(value) else value for name, value in fields.items()
        }

    return make


def plain(**fields: Any) -> Arguments:
    return lambda _shop, _queue: ({}, fields)


def filtered(shop: Shop, queue: str) -> tuple[dict[str, str], Any]:
    shop.task(queue)
    return {}, {"queue": queue}


def on_queue(**fields: Any) -> Arguments:
    return lambda _shop, queue: ({"name": queue}, fields)


ROWS: dict[str, Arguments] = {
    "submit_tasks": lambda _shop, queue: ({}, {"type": "wage", "queue": queue}),
    "list_tasks": filtered,
    "cancel_tasks": filtered,
    "retry_tasks": filtered,
    "purge_tasks": filtered,
    "list_jobs": plain(),
    "get_job": on_object(Shop.job),
    "stop_job": on_object(Shop.job),
    "get_task": on_object(Shop.task),
    "get_result": on_object(Shop.finished_task),
    "explain_task": on_object(Shop.task),
    "list_steps": on_object(Shop.task),
    "get_task_values": on_object(Shop.task),
    "stream_parts": on_object(Shop.finished_task),
    "complete_task": on_object(Shop.promise),
    "complete_promise": lambda shop, _queue: ({"name": "wage", "key": shop.name()}, {}),
    "signal_task": lambda shop, queue: ({"id": shop.task(queue), "name": "stop"}, {}),
    "send_signal": lambda shop, queue: ({"name": "stop"}, {"start": {"type": "wage", "queue": queue, "unique": shop.name()}}),
    "cancel_task": on_object(Shop.task),
    "retry_task": on_object(Shop.finished_task),
    "resolve_task": lambda shop, queue: ({"id": shop.task(queue)}, {"action": "skip"}),
    "list_durable_tasks": plain(),
    "run_task_again": on_object(Shop.finished_task),
    "purge_task": on_object(Shop.finished_task),
    "get_group": on_object(Shop.group),
    "list_members": on_object(Shop.group),
    "list_queues": plain(),
    "get_queue": on_queue(),
    "set_queue": on_queue(max_length=900),
    "pause_queue": on_queue(reason="wage"),
    "resume_queue": on_queue(),
    "list_limits": plain(),
    "get_limit": on_object(Shop.limit, "name"),
    "set_limit": on_object(Shop.limit, "name", rate="7/s"),
    "unset_limit": on_object(Shop.limit, "name"),
    "pause_limit": on_object(Shop.limit, "name", seconds=3600),
    "resume_limit": on_object(Shop.limit, "name"),
    "get_scale": lambda _shop, queue: ({}, {"queue": [queue]}),
    "list_failures": plain(),
    "list_crons": plain(),
    "get_cron": on_object(Shop.cron, "name"),
    "set_cron": lambda shop, queue: ({"name": shop.cron(queue)}, {"expression": "@hourly", "task": {"type": "t", "queue": "shop" if queue == HIDDEN else queue}}),
    "remove_cron": on_object(Shop.cron, "name"),
    "run_cron": on_object(Shop.cron, "name"),
    "pause_cron": on_object(Shop.cron, "name"),
    "resume_cron": on_object(Shop.cron, "name"),
    "list_workers": plain(),
    "drain_worker": on_object(Shop.session, "name"),
    "get_stats": plain(),
    "get_history": plain(),
    "list_problems": plain(),
    "get_cluster": plain(),
    "transfer_leadership": plain(),
    "list_keys": plain(),
    "create_key": lambda shop, _queue: ({}, {"name": shop.name()}),
    "rotate_key": lambda shop, _queue: ({"key": shop.new_key()}, {}),
    "revoke_key": lambda shop, _queue: ({"key": shop.new_key()}, {}),
    "list_audit": plain(),
    "open_session": lambda _shop, queue: ({}, {"types": ["wage"], "queues": [queue]}),
    "close_session": on_session(),
    "claim_tasks": on_session(seq=1, max=5),
    "report_results": on_session(results=lambda shop, queue: [{"id": shop.task(queue), "fence": "1", "outcome": "released"}]),
    "send_heartbeat": on_session(),
    "report_progress": on_session(task=Shop.task, fence="1", done=1),
    "keep_checkpoint": on_session(task=Shop.task, fence="1", data_base64="eA=="),
}  # fmt: skip
STREAMS = {"follow_task", "follow_events"}


@pytest.fixture(scope="module")
def shop(shared_sandbox: Sandbox) -> Shop:
    shop = Shop(shared_sandbox)
    for make in (Shop.task, Shop.finished_task, Shop.group, Shop.job, Shop.cron, Shop.limit, Shop.session):
        make(shop, HIDDEN)
    shop.admin.pause(HIDDEN, reason="wage")
    shop.admin.submit("pack", queue="shop")
    return shop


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
def test_rejected_http_request_changes_nothing(shop: Shop, name: str) -> None:
    """A key with a permission that the operation declares must not be rejected."""
    for permission in NAMES:
        key = shop.admin.create_key(f"{permission}-{name}", [permission]).key
        path, fields = ROWS[name](shop, OTHER)
        before = shop.snapshot()
        response = shop.request(key or "", name, path, fields)
        is_allowed = (
            bool(OPERATIONS_BY_NAME[name].permissions & (NAMES[permission])) or NAMES[permission] is Permission.ADMIN
        )
        is_rejected = response.status == 403
        if name == "resolve_task" and NAMES[permission] is not Permission.ADMIN:
            # It reads the task first, so it needs two permissions. A key that may read learns that it is not paused.
            is_allowed, is_rejected = False, response.status in (403, 409)
        assert is_rejected != is_allowed, (permission, response)
        assert is_allowed or shop.snapshot() == before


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

PAGES = (
    "/", "/queues", "/tasks", "/tasks?state=dead", "/tasks?tag=wage", "/jobs", "/failures", "/crons", "/workers", "/cluster",
    "/queues/shop", "/limits",
)  # fmt: skip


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
    ("list",), ("list", "--tag", "wage"), ("queues",), ("workers",), ("cron",), ("jobs",), ("failures",), ("stats",), ("history",),
    ("doctor",), ("cluster-status",), ("queue-depth", "shop"), ("queues", "set", "salarie", "--max-length", "5"), ("cancel", "--queue", "salarie", "--yes"),
    ("submit", "--type", "wag", "--queue", "shop"), ("workers", "drain", "wag"), ("cron", "show", "wag"), ("limits",), ("limits", "show", "salarie"),
)  # fmt: skip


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
        (("cancel", "--queue", OTHER, "--yes"), 0), (("queues", "pause", OTHER), 1), (("queues", "set", OTHER, "--max-length", "77"), 1),
        (("cron", "pause", "{cron}"), 2), (("cron", "run", "{cron}"), 0), (("cron", "remove", "{cron}", "--yes"), 2),
        (("workers", "drain", "{session}"), None),
    ],
)  # fmt: skip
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
