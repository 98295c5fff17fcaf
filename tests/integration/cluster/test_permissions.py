"""What each operation of HTTP and gRPC, each page and each command shows to a key, and what they do for it.

Nothing tells a key that is bound to a queue of another one; ``tests/unit/broker/authz/test_policy.py`` has the same for
the protocol, more closely. And who is refused has changed nothing: what an operation asks besides needs no permission
that it does not name.
"""

from __future__ import annotations

import re
from collections.abc import Callable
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
"""``OTHER``: for keys that see all queues."""


class Shop:
    """One broker with keys. Of the queue ``salaries`` each thing has the word ``wage`` in it, or an id in ``ids``."""

    def __init__(self, ground: Sandbox) -> None:
        self.key = api_keys.new(RealRandom()).text
        file = ground.folder / "admin.key"
        file.write_text(self.key)
        file.chmod(0o600)
        leases = {"leases": {"lease_ms": 600_000, "heartbeat_ms": 200_000, "session_ms": 600_000}}
        auth = {"required": True, "admin_key_file": str(file)}
        self.broker = ground.broker({**SHORT_LEASES, **leases, "auth": auth})
        self.broker.start_ready()
        self.admin = Client(self.broker.address, api_key=self.key)
        self.grpc = f"127.0.0.1:{find_free_ports(1)[0]}"
        self.web = WebServer(ground, self.broker.address, "--grpc", self.grpc)
        self.web.process.start()
        eventually("it listens", lambda: self.web.is_serving("/openapi.json"), self.web.process)
        self.ids: set[str] = set()
        self._count = 0

    # ---- one of each -------------------------------------------------------------------------------

    def new(self, id: str) -> str:
        self.ids.add(id)
        return id

    def name(self) -> str:
        self._count += 1
        return f"wage-{self._count}"

    def task(self, queue: str) -> str:
        return self.new(self.admin.submit("wage", queue=queue, tags=["wage"]).id)

    def ended(self, queue: str) -> str:
        id = self.task(queue)
        self.admin.cancel(id)
        return id

    def question(self, queue: str) -> str:
        return self.new(self.admin.submit("wage", queue=queue, promise=True).id)

    def group(self, queue: str) -> str:
        group, task = self.admin.new_ids(2)
        self.admin.submit_groups([TaskSpec("wage", id=task, queue=queue)], [GroupSpec(group, [task], name="wage")])
        self.new(task)
        return self.new(group)

    def job(self, queue: str) -> str:
        self.admin.cancel_where(queue=queue, type="nothing")
        return self.new(self.admin.jobs(limit=1)[0].operation)

    def cron(self, queue: str) -> str:
        name = self.name()
        self.admin.set_cron(name, EVERY_DAY, "wage", queue=queue)
        return name

    def new_key(self) -> str:
        return self.admin.create_key(self.name()).name

    def session(self, queue: str) -> str:
        document = {"types": ["wage"], "queues": [queue], "name": self.name()}
        return self.new(self.ask(self.key, "open_session", {}, document).json["id"])

    # ---- asking ------------------------------------------------------------------------------------

    def ask(self, key: str, name: str, path: dict[str, str], more: Any) -> HttpResponse:
        operation = OPERATIONS_BY_NAME[name]
        address = operation.path
        for field, value in path.items():
            address = address.replace(f"{{{field}}}", quote(value, safe=""))
        if operation.has_json_body:
            return self.web.request(operation.method, address, more, Authorization=f"Bearer {key}")
        return self.web.request(
            operation.method, f"{address}?{urlencode(more, doseq=True)}", Authorization=f"Bearer {key}"
        )

    def told(self, text: str, asked: object) -> list[str]:
        """What a text tells of the other queue, beside what was asked."""
        return [mark for mark in (HIDDEN, "wage", *self.ids) if mark in text and mark not in str(asked)]

    def all(self) -> tuple[Any, ...]:
        """All that can be changed."""
        admin = self.admin
        return (
            sorted((task.id, task.state, task.attempt) for task in admin.list(limit=1_000).tasks),
            [(queue.name, str(queue.settings)) for queue in admin.queues()],
            [(cron.name, cron.expression, cron.paused) for cron in admin.crons()],
            [(key.name, key.ended_at, key.old_secret_until) for key in admin.list_keys()],
            sorted(worker.session for worker in admin.workers()),
            len(admin.jobs(limit=1_000)),
        )


Arguments = Callable[[Shop, str], tuple[dict[str, str], Any]]
"""Of an operation, about this queue: those of the path, and the others."""


def about(make: Callable[[Shop, str], str], field: str = "id", **more: Any) -> Arguments:
    return lambda shop, queue: ({field: make(shop, queue)}, more)


def of_session(**more: Any) -> Arguments:
    def make(shop: Shop, queue: str) -> tuple[dict[str, str], Any]:
        return {"id": shop.session(queue)}, {
            name: value(shop, queue) if callable(value) else value for name, value in more.items()
        }

    return make


def plain(**more: Any) -> Arguments:
    return lambda _shop, _queue: ({}, more)


def filtered(shop: Shop, queue: str) -> tuple[dict[str, str], Any]:
    shop.task(queue)
    return {}, {"queue": queue}


def of_queue(**more: Any) -> Arguments:
    return lambda _shop, queue: ({"name": queue}, more)


ROWS: dict[str, Arguments] = {
    "submit_tasks": lambda _shop, queue: ({}, {"type": "wage", "queue": queue}),
    "list_tasks": filtered,
    "cancel_tasks": filtered,
    "retry_tasks": filtered,
    "purge_tasks": filtered,
    "list_jobs": plain(),
    "get_job": about(Shop.job),
    "stop_job": about(Shop.job),
    "get_task": about(Shop.task),
    "get_result": about(Shop.ended),
    "explain_task": about(Shop.task),
    "list_steps": about(Shop.task),
    "stream_parts": about(Shop.ended),
    "complete_task": about(Shop.question),
    "complete_promise": lambda shop, _queue: ({"name": "wage", "key": shop.name()}, {}),
    "cancel_task": about(Shop.task),
    "retry_task": about(Shop.ended),
    "run_task_again": about(Shop.ended),
    "purge_task": about(Shop.ended),
    "get_group": about(Shop.group),
    "list_members": about(Shop.group),
    "list_queues": plain(),
    "get_queue": of_queue(),
    "set_queue": of_queue(max_length=900),
    "pause_queue": of_queue(reason="wage"),
    "resume_queue": of_queue(),
    "get_scale": lambda _shop, queue: ({}, {"queue": [queue]}),
    "list_failures": plain(),
    "list_crons": plain(),
    "get_cron": about(Shop.cron, "name"),
    "set_cron": lambda shop, queue: ({"name": shop.cron(queue)}, {"expression": "@hourly", "task": {"type": "t", "queue": "shop" if queue == HIDDEN else queue}}),
    "remove_cron": about(Shop.cron, "name"),
    "run_cron": about(Shop.cron, "name"),
    "pause_cron": about(Shop.cron, "name"),
    "resume_cron": about(Shop.cron, "name"),
    "list_workers": plain(),
    "drain_worker": about(Shop.session, "name"),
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
    "close_session": of_session(),
    "claim_tasks": of_session(seq=1, max=5),
    "report_results": of_session(results=lambda shop, queue: [{"id": shop.task(queue), "fence": "1", "outcome": "released"}]),
    "send_heartbeat": of_session(),
    "report_progress": of_session(task=Shop.task, fence="1", done=1),
    "keep_checkpoint": of_session(task=Shop.task, fence="1", data_base64="eA=="),
}  # fmt: skip
STREAMS = {"follow_task", "follow_events"}


@pytest.fixture(scope="module")
def shop(shared_ground: Sandbox) -> Shop:
    found = Shop(shared_ground)
    for make in (Shop.task, Shop.ended, Shop.group, Shop.job, Shop.cron, Shop.session):
        make(found, HIDDEN)
    found.admin.pause(HIDDEN, reason="wage")
    found.admin.submit("pack", queue="shop")
    return found


def test_each_operation_has_its_row() -> None:
    assert ROWS.keys() | STREAMS == OPERATIONS_BY_NAME.keys()


@pytest.mark.parametrize("name", ROWS)
def test_http_tells_nothing_of_other_queues(shop: Shop, name: str) -> None:
    key = shop.admin.create_key(f"bound-{name}", ["submit", "read", "work", "operate"], queues=["shop"]).key
    path, more = ROWS[name](shop, HIDDEN)
    before = shop.all()
    answer = shop.ask(key or "", name, path, more)
    assert not shop.told(answer.body.decode(), (path, more)), answer
    assert answer.status < 500
    if name != "open_session":
        assert shop.all() == before


@pytest.mark.parametrize("name", ROWS)
def test_who_is_refused_by_http_has_changed_nothing(shop: Shop, name: str) -> None:
    """And whoever has a permission that the operation names gets all of its answer."""
    for permission in NAMES:
        key = shop.admin.create_key(f"{permission}-{name}", [permission]).key
        path, more = ROWS[name](shop, OTHER)
        before = shop.all()
        answer = shop.ask(key or "", name, path, more)
        may = bool(OPERATIONS_BY_NAME[name].permissions & (NAMES[permission])) or NAMES[permission] is Permission.ADMIN
        assert (answer.status != 403) == may, (permission, answer)
        assert may or shop.all() == before


# ---- gRPC --------------------------------------------------------------------------------------------


def test_grpc_tells_nothing_of_other_queues(shop: Shop) -> None:
    """It has the same operations; a message is filled with what the document of HTTP would have."""
    key = shop.admin.create_key("bound-grpc", ["submit", "read", "work", "operate"], queues=["shop"]).key
    pool = DescriptorPool()
    before, answered = None, 0
    with grpc.insecure_channel(shop.grpc) as channel:
        for method in protobuf.load_service(pool).methods:
            name = "_".join(re.findall("[A-Z][a-z]*", method.name)).lower()
            if name not in ROWS:
                continue
            path, more = ROWS[name](shop, HIDDEN)
            request = GetMessageClass(method.input_type)()
            json_format.ParseDict({**path, **more, "filter": more}, request, ignore_unknown_fields=True)
            call = channel.unary_unary(
                f"/{protobuf.SERVICE}/{method.name}",
                type(request).SerializeToString,
                GetMessageClass(method.output_type).FromString,
            )
            before = shop.all()
            try:
                answer = str(call(request, metadata=[("authorization", f"Bearer {key}")], timeout=30))
                answered += 1
            except grpc.RpcError as error:
                answer = str(error)
            assert not shop.told(answer, request), (name, answer)
            if name != "open_session":
                assert shop.all() == before, name
    assert answered >= 5, "lists are made"


# ---- pages and commands ------------------------------------------------------------------------------

PAGES = (
    "/", "/queues", "/tasks", "/tasks?state=dead", "/tasks?tag=wage", "/jobs", "/failures", "/crons", "/workers", "/cluster",
    "/queues/shop",
)  # fmt: skip


@pytest.mark.parametrize("role", ["operator", "viewer", "app"])
def test_pages_open_and_tell_nothing_of_other_queues(shop: Shop, role: str) -> None:
    key = shop.admin.create_key(f"page-{role}", role, queues=["shop"]).key
    for page in PAGES:
        answer = shop.web.request("GET", f"/{page}", Authorization=f"Bearer {key}")
        assert answer.status == 200, (page, answer)
        assert not shop.told(answer.body.decode(), page), page
    for page in (
        f"/tasks/{shop.task(HIDDEN)}",
        f"/groups/{shop.group(HIDDEN)}",
        f"/queues/{HIDDEN}",
        f"/search?q={HIDDEN}",
    ):
        answer = shop.web.request("GET", f"/{page}", Authorization=f"Bearer {key}")
        assert answer.status in (403, 404)
        assert not shop.told(answer.body.decode(), page), page


COMMANDS = (
    ("list",), ("list", "--tag", "wage"), ("queues",), ("workers",), ("cron",), ("jobs",), ("failures",), ("stats",), ("history",),
    ("doctor",), ("cluster-status",), ("queue-depth", "shop"), ("queues", "set", "salarie", "--max-length", "5"), ("cancel", "--queue", "salarie", "--yes"),
    ("submit", "--type", "wag", "--queue", "shop"), ("workers", "drain", "wag"), ("cron", "show", "wag"),
)  # fmt: skip


def test_commands_tell_nothing_of_other_queues(shop: Shop) -> None:
    """Nor does what they propose for a name that nobody has."""
    key = shop.admin.create_key("bound-commands", "operator", queues=["shop"]).key or ""
    before = shop.all()
    for command in COMMANDS:
        done = tq_within(*command, brokers=shop.broker.address, TQ_API_KEY=key)
        assert not shop.told(done.stdout + done.stderr, command), (command, done)
        assert "may not" not in done.stderr or len(command) > 2, (command, done)
    assert shop.all()[1:] == before[1:]


@pytest.mark.parametrize(
    ("command", "field"),
    [
        (("cancel", "--queue", OTHER, "--yes"), 0), (("queues", "pause", OTHER), 1), (("queues", "set", OTHER, "--max-length", "77"), 1),
        (("cron", "pause", "{cron}"), 2), (("cron", "run", "{cron}"), 0), (("cron", "remove", "{cron}", "--yes"), 2),
        (("workers", "drain", "{session}"), None),
    ],
)  # fmt: skip
def test_who_may_only_operate_is_not_refused_what_was_done(
    shop: Shop, command: tuple[str, ...], field: int | None
) -> None:
    key = shop.admin.create_key("-".join(command)[:60], ["operate"]).key or ""
    shop.task(OTHER)
    named = {"cron": shop.cron(OTHER), "session": shop.session(OTHER)}
    before = shop.all()
    done = tq_within(*[part.format(**named) for part in command], brokers=shop.broker.address, TQ_API_KEY=key)
    assert done.returncode == 0, done
    assert field is None or shop.all()[field] != before[field]
