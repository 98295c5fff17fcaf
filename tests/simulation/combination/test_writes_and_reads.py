"""Writes × reads on three real nodes: one client creates an object, and another uses it immediately at each node."""

import uuid
from contextlib import ExitStack

import attrs
import kombu
import pytest

from tests.integration.cluster.http import WebServer, start_web_server
from tests.integration.cluster.processes import Sandbox, start_all, tq_within
from tq import Client, GroupSpec, TaskSpec
from tq.contrib.celery_transport.transport import Transport

ROUNDS = 3


@attrs.frozen
class Node:
    address: str
    client: Client
    web: WebServer
    celery: kombu.Connection


def create_task(client, id):
    client.submit("work", id.encode(), id=id, tags=[id])


def create_group(client, id):
    (member,) = client.new_ids(1)
    client.submit_groups([TaskSpec("work", b"", id=member)], [GroupSpec(id, [member], name="group")])


def create_promise(client, id):
    client.submit("approval", b"", id=id, promise=True)


def create_job(client, id):
    return client.purge_where(queue=id).operation


def create_schedule(client, id):
    client.set_cron(id, "@daily", "work")


def create_queue(client, id):
    client.submit("work", b"", queue=id)


def create_limit(client, id):
    client.set_limit(id, rate="1/s")


def create_key_value(client, id):
    client.update_key_values([("set", id, b"value", 3600)])


def http(path):
    def read(node, id):
        response = node.web.request("GET", path.format(id))
        assert response.status == 200, response.body
        return response

    return read


def on_channel(call):
    return lambda node, id: call(node.celery.default_channel, id)


# Each writer creates an object with the given name, or returns the name. Each reader returns a true value.
READS = {
    create_task: {
        "get": lambda node, id: node.client.get(id),
        "states": lambda node, id: node.client.states([id]) == ["pending"],
        "explain": lambda node, id: node.client.explain(id),
        "steps": lambda node, id: not node.client.steps(id).steps,
        "values": lambda node, id: node.client.task_values(id),
        "prefix": lambda node, id: node.client.list(id_prefix=id[:30]).tasks,
        "tag": lambda node, id: node.client.list(tag=id).tasks,
        "payload": lambda node, id: node.client.list(payload=id).tasks,
        "cancel": lambda node, id: node.client.cancel(id),
        "signal": lambda node, id: node.client.signal(id, "go", b""),
        "cli": lambda node, id: tq_within("status", id[:30], brokers=node.address).returncode == 0,
        "http": http("/tasks/{}"),
        "http-wait": http("/tasks/{}?wait=0.001"),
        "http-steps": http("/tasks/{}/steps"),
        "http-values": http("/tasks/{}/values"),
    },
    create_group: {
        "get": lambda node, id: node.client.group(id),
        "members": lambda node, id: node.client.group_members(id),
        "http": http("/groups/{}"),
    },
    create_promise: {
        "get": lambda node, id: node.client.get(id),
        "complete": lambda node, id: node.client.settle(id, b"true"),
    },
    create_job: {"get": lambda node, id: node.client.get_job(id), "http": http("/jobs/{}")},
    create_schedule: {"get": lambda node, id: node.client.get_cron(id), "http": http("/crons/{}")},
    create_queue: {
        "get": lambda node, id: len(node.client.queues(name=id)) == 1,
        "http": http("/queues/{}"),
        "celery": on_channel(lambda channel, id: channel.queue_declare(id, passive=True).message_count == 1),
        "celery-purge": on_channel(lambda channel, id: channel.queue_purge(id) == 1),
    },
    create_limit: {"get": lambda node, id: node.client.limits(id), "http": http("/limits/{}")},
    create_key_value: {"get": lambda node, id: node.client.get_key_values([id])[1] == [b"value"]},
}


@pytest.fixture(scope="module")
def nodes():
    with Sandbox("tq-test-") as sandbox, ExitStack() as clients:
        brokers = sandbox.brokers(3)
        start_all(brokers)
        yield [
            Node(
                broker.address,
                clients.enter_context(Client(broker.address)),
                start_web_server(sandbox, broker),
                clients.enter_context(kombu.Connection(f"tq://{broker.address}", transport=Transport)),
            )
            for broker in brokers
        ]


@pytest.fixture(scope="module")
def writer(nodes):
    with Client([node.address for node in nodes]) as client:
        yield client


@pytest.mark.parametrize(("create", "read"), [(create, read) for create in READS for read in READS[create]])
def test_acknowledged_object_is_found_at_every_node(nodes, writer, create, read):
    for node in nodes * ROUNDS:
        name = str(uuid.uuid4())
        assert READS[create][read](node, create(writer, name) or name), node.address
