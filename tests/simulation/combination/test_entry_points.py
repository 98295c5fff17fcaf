"""Every declared option, submitted from every entry point. Each applies, or its absence produces a warning."""

import json
import sqlite3
from contextlib import closing
from urllib.request import ProxyHandler, Request, build_opener
from uuid import UUID

import grpc
import pytest
from django.tasks import task, task_backends
from google.protobuf import descriptor_pb2, message_factory

from tests.integration.cluster.conftest import shared_sandbox
from tests.integration.cluster.processes import ROOT, eventually, find_free_ports, tq
from tests.simulation.combination import declared_app
from tests.simulation.combination.declared_app import ENTRY_POINTS, FORMS, declared_options
from tests.support.outbox import begin_outbox
from tests.unit.contrib import django_site
from tq import App, Client
from tq.calls.options import DECLARATION_OPTIONS, EXECUTION_OPTIONS
from tq.contrib.django import options, task_options
from tq.contrib.outbox import Relay, create_tables
from tq.model.owners import is_inherited, owner_of
from tq.model.task_spec import parse
from tq.statemachine.tasks.task import unpack
from tq.store.lmdb_store import LmdbStore
from tq.store.tables import Table
from tq.system import RealClock, RealDisk

__all__ = ["django_site", "shared_sandbox"]

JSON = "application/json"
WAIT_S = 60
NEVER_PUBLISHED = {"delay", "tags", "headers", "owner"}
NEEDED_BEFORE_A_CLAIM = {"unique", "order_key", "fair_key"}
OPTIONS = DECLARATION_OPTIONS - EXECUTION_OPTIONS - {"concurrency", "rate"}  # Those two are checked with their keys.


def find_missing(txn, id, name):
    """Return the options for which a stored task does not have the declared value."""
    id = UUID(id).bytes
    spec, named = parse(txn.get(Table.SPECS, id)), unpack(id, txn.get(Table.TASKS, id)).named
    applies = {
        "queue": spec.queue == "billing",
        "priority": spec.priority == 7,
        "retry": spec.retry.attempts_max == 2,
        "timeout": spec.timeout_ms == 200_000,
        "deadline": spec.deadline_ms == 900_000,
        "expires_in": spec.expires_in_ms == 800_000,
        "result_ttl": spec.result_ttl_ms == 700_000,
        "undo_after": spec.undo_after_ms == 600_000,
        "delay": spec.delay_ms == 10,
        "tags": tuple(tag for tag in spec.tags if not is_inherited(tag)) == (name,),
        "owner": owner_of(spec.tags) == name,
        "headers": ("team", "billing") in spec.headers,
        "unique": name in (spec.unique or ()),
        "order_key": spec.order_key == name,
        "fair_key": spec.fair_key == name,
        "concurrency_key": spec.concurrency_key == (name, 3),
        "rate_key": spec.rate_key == (name, "9/s"),
        "limits": named is not None and named.own == (("api", None, 1),),
    }
    return {option for option in OPTIONS if not applies[option]}


def send(tenant): ...


class Submitter:
    """Submits only a type and its argument, with one method for each entry point."""

    def __init__(self, sandbox):
        self.http_address, self.grpc_address = (f"127.0.0.1:{port}" for port in find_free_ports(2))
        settings = {"http": {"listen": self.http_address}, "grpc": {"listen": self.grpc_address}}
        self.broker = sandbox.broker(settings, name="entry-points")
        self.connection = Client(self.broker.address)
        self.declared, self.database = declared_app.app, sandbox.folder / "entry-points.db"

    def app(self, name):
        with self.declared.use(self.connection):
            return self.declared.tasks[name].submit(name).id

    def client(self, name):
        return self.connection.submit(name, self._payload(name), content_type=JSON).id

    def cli(self, name):
        arguments = ["--type", name, "--payload", self._payload(name).decode()]
        return tq("submit", *arguments, brokers=self.broker.address).stdout.strip()

    def http(self, name):
        body = json.dumps({"type": name, "payload": {"tenant": name}}).encode()
        request = Request(f"http://{self.http_address}/api/v1/tasks", body, {"Content-Type": JSON})
        with build_opener(ProxyHandler({})).open(request, timeout=WAIT_S) as response:
            return json.load(response)["id"]

    def grpc(self, name):
        files = descriptor_pb2.FileDescriptorSet.FromString((ROOT / "tq/web/tq.protoset").read_bytes()).file
        messages, package = message_factory.GetMessages(files), files[-1].package
        (method,) = [method for method in files[-1].service[0].method if method.name == "SubmitTask"]
        task = messages[method.input_type[1:]](type=name, payload=self._payload(name), content_type=JSON)
        with grpc.insecure_channel(self.grpc_address) as channel:
            call = channel.unary_unary(f"/{package}.Tq/SubmitTask")
            reply = call(task.SerializeToString(), timeout=WAIT_S, wait_for_ready=True)
        return messages[method.output_type[1:]].FromString(reply).id

    def schedule(self, name):
        self.connection.set_cron(name, "0 0 29 2 *", name, self._payload(name), content_type=JSON)
        return self.connection.run_cron(name)

    def outbox(self, name):
        create_tables(url := f"sqlite:///{self.database}")
        with closing(sqlite3.connect(self.database)) as database, database, begin_outbox(database):
            id = self.client(name)
        with Relay(url, self.connection):
            eventually("the task is relayed", lambda: self.connection.list(type=name).tasks, self.broker, WAIT_S)
        return id

    def django(self, name):
        declared = declared_options(App(), name, name.rpartition(".")[2])
        supported = {option: declared[option] for option in declared.keys() & task_options.SUPPORTED_OPTIONS}
        with task_backends["default"].app.use(self.connection):
            return task(options(**supported)(send)).enqueue(name).id

    @staticmethod
    def _payload(name):
        return json.dumps({"tenant": name}).encode()


@pytest.fixture(scope="module")
def outcomes(shared_sandbox):
    """The missing options of each entry point and form, and those about which the worker has warned."""
    submitter = Submitter(shared_sandbox)
    broker, names = (
        submitter.broker,
        {(entry, form): f"{entry}.{form}" for entry in (*ENTRY_POINTS, "django") for form in FORMS},
    )
    arguments = [declared_app.__name__, "--queues", "other,billing", "--log-format", "json", "--concurrency", "1"]
    worker = shared_sandbox.worker(broker, *arguments, name="entry-points-worker", path=[ROOT])
    broker.start_ready()
    worker.start()
    with submitter.connection as client:
        first = submitter.app(names["app", "fixed"])  # The worker claims only after it has made its declarations.
        assert client.wait(first, timeout=WAIT_S).state == "completed"
        ids = {(entry, form): getattr(submitter, entry)(name) for (entry, form), name in names.items()}
        for (entry, _form), id in ids.items():
            assert entry == "django" or client.wait(id, timeout=WAIT_S).state == "completed"
    worker.stop()
    broker.stop()
    lines = [line.partition(" | ")[2] for line in worker.tail(1_000).splitlines()]
    events = [json.loads(line) for line in lines if line.startswith("{")]
    warned = {
        event["type"]: set(event["options"]) for event in events if event["level"] == "warning" and "options" in event
    }
    with closing(LmdbStore.open(RealDisk(str(broker.data)), "store", RealClock())) as store:
        return {
            case: (
                find_missing(store.txn, ids[case], name) - declared_app.find_omitted(case[1]),
                warned.get(name, set()),
            )
            for case, name in names.items()
        }


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("entry", ENTRY_POINTS)
def test_each_option_applies_or_is_warned_about(outcomes, entry, form):
    missing, warned = outcomes[entry, form]
    assert warned == missing
    if entry == "app":
        assert missing == set()
    else:
        assert missing == NEVER_PUBLISHED | (NEEDED_BEFORE_A_CLAIM if form == "computed" else set())


@pytest.mark.parametrize("form", FORMS)
def test_django_applies_each_option_that_it_accepts(outcomes, form):
    missing, _warned = outcomes["django", form]
    assert missing == OPTIONS - task_options.SUPPORTED_OPTIONS - declared_app.find_omitted(form)
