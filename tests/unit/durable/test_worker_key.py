"""A worker's API key can retry the children of its own tasks, and gains nothing else."""

import uuid

import pytest

from tq import App, PermissionDenied, Retry, TaskFailed, group
from tq.broker.authz import child_retries
from tq.durable.operations.keys import digest
from tq.durable.operations.operation import id_with_same_time
from tq.errors import InvalidState, NotFound
from tq.model.child_ids import derive_child_id
from tq.model.enums import FOLLOW, WAIT
from tq.model.task_spec import ON_DONE, encode
from tq.protocol import messages as m
from tq.testing import memory_broker
from tq.worker.session.queue_warnings import UNPUBLISHED_QUEUE_EVENT

app = App()
approval = app.promise("approval", int, expires_in=10)
ONCE = Retry(max_attempts=1)
SHARED = "5f0e2c34-8a0e-4e6e-9f7b-2f5f2f1e6a10"
outages: set[str] = set()


@app.task(retry=ONCE)
def charge(amount: int) -> int:
    if outages:
        raise ConnectionError("the bank is down")
    return amount


@app.task
def total(amounts: list[int]) -> int:
    return sum(amounts)


@app.task(retry=ONCE)
def delegating(amount: int):
    return charge.task(amount).then(charge)


OWN = {
    "task": lambda: charge.task(5).result(),
    "handle": lambda: charge.submit(5).result(),
    "batch": lambda: sum(handle.result() for handle in charge.submit_many([(5,)])),
    "chain": lambda: charge.task(5).then(charge).result(),
    "chain after a shared task": lambda: total.options(id=SHARED).task([5]).then(charge).result(),
    "group": lambda: group([charge.task(2), charge.task(3)]).then(total).result(),
    "group of chains": lambda: sum(group([charge.task(2).then(charge), charge.task(3).then(charge)]).result()),
    "nested groups": lambda: sum(group([group([charge.task(2)]).then(total), charge.task(3)]).result()),
    "grandchild": lambda: async_parent.task().result(),
}
OTHER = {
    "shared": lambda: charge.options(id=SHARED).task(5).result(),
    "shared in a chain": lambda: charge.options(id=SHARED).task(5).then(charge).result(),
}
CASCADING = {
    "delegate": lambda: delegating.task(5).result(),
    "shared member": lambda: sum(group([charge.options(id=SHARED).task(5)]).result()),
}


@app.durable_task(retry=ONCE)
def parent(wait: str) -> int:
    return (OWN | OTHER | CASCADING)[wait]()


@app.durable_task(retry=ONCE)
async def async_parent() -> int:
    return await charge.task(5)


@app.durable_task(retry=ONCE)
def review() -> int:
    return approval.task("Approve?").result()


@pytest.fixture
def broker():
    outages.add("bank")
    with memory_broker() as broker:
        broker.run(app)
        yield broker


def fail_and_retry(broker, handle):
    assert broker.client.wait(handle.id).state == "dead"
    outages.clear()
    broker.client.retry(handle.id)
    return handle


@pytest.mark.parametrize("wait", OWN)
def test_retry_of_a_parent_retries_its_child(broker, wait):
    assert fail_and_retry(broker, parent.submit(wait)).result() == 5
    assert broker.client.audit(by="test-worker") == []


def test_retry_requests_an_expired_promise_again(broker):
    handle = fail_and_retry(broker, review.submit())
    broker.advance(1)
    (promise,) = broker.client.list_all(type="approval", state="waiting")
    app.handle(promise.id).complete(5)
    assert handle.result() == 5


def assert_needs_an_operator(broker, wait, find_child):
    handle = fail_and_retry(broker, parent.submit(wait))
    child = find_child(next(iter(broker.client.list_all(type=charge.name, state="dead"))))
    with pytest.raises(TaskFailed, match=f"(?s)the bank is down.*`tq retry {child}`"):
        handle.result()
    broker.client.retry(child)
    broker.client.retry(handle.id)
    assert handle.result() == 5


@pytest.mark.parametrize("wait", OTHER)
def test_other_awaited_task_is_named(broker, wait):
    assert_needs_an_operator(broker, wait, lambda _dead: SHARED)


@pytest.mark.parametrize("wait", CASCADING)
def test_child_whose_retry_would_cascade_is_named(broker, wait):
    def find_child(dead):
        return dead.group or next(iter(broker.client.list_all(type=delegating.name))).id

    assert_needs_an_operator(broker, wait, find_child)


def test_group_that_is_too_large_to_check_is_named(broker, monkeypatch):
    monkeypatch.setattr(child_retries, "CHECKED_MAX", 1)
    assert_needs_an_operator(broker, "group", lambda dead: dead.group)


def test_refusal_names_a_role(broker):
    with pytest.raises(PermissionDenied, match="`--role operator`"):
        charge.submit(5).retry()


@pytest.mark.parametrize(("queues", "warnings"), [(["shop"], 1), (["shop", "default"], 0), ([], 0)])
def test_worker_warns_if_its_key_cannot_publish_a_queue(broker, queues, warnings):
    shop = App()
    shop.task(name="ship", queue="shop")(total.function)
    worker = broker.run(shop, api_key=broker.client.create_key("shop", "worker", queues=queues).key)
    broker.advance(1)
    assert [event for event, _fields in worker.log_events].count(UNPUBLISHED_QUEUE_EVENT) == warnings


def test_child_ids_are_those_of_stored_histories():
    id, seed = uuid.UUID(SHARED).bytes, b"2" + bytes(range(16))
    assert derive_child_id(id, seed, 3) == id_with_same_time(id, digest(digest(id, seed), (3).to_bytes(4)))


class LeaseHolder:
    """A client with a worker's key for the queue ``shop``, which holds the lease of one task."""

    def __init__(self, broker):
        self.broker = broker
        self.client = self.connect("holder", "worker")
        self.session = self.client.register_worker(["job"], ["shop"])
        self.grant = self.submit_claimed()
        self.origin = [self.grant.raw_id, self.grant.fence, b"seed", 0]
        self.child = derive_child_id(self.grant.raw_id, b"seed", 0)

    def connect(self, name, role):
        return self.broker.new_client(api_key=self.broker.client.create_key(name, role, queues=["shop"]).key)

    def submit_claimed(self, id=None):
        self.client.submit("job", queue="shop", id=id)
        (grant,) = self.session.claim(1)
        return grant

    def submit_expired(self, queue="shop", **options):
        id = self.broker.client.submit("job", queue=queue, expires_in=0.01, **options).raw_id
        self.broker.advance(0.1)
        return id

    def retry(self, ids, **fields):
        def make(rid):
            return m.RetryTasks(rid, uuid.uuid4().bytes, ids, **{"parent": self.origin, **fields})

        return self.request(make, m.RetryReply)

    def request(self, make, reply):
        return self.client._run(self.client._operations.request(make, reply, None))


@pytest.fixture
def holder():
    with memory_broker() as broker:
        yield LeaseHolder(broker)


def test_lease_holder_may_retry_only_the_child(holder):
    child = holder.submit_expired(id=holder.child)
    lookalike = holder.submit_expired(id=child[:6] + bytes(10))
    id, fence, seed, index = holder.origin
    for ids, fields in [
        ([lookalike], {}),
        ([child, lookalike], {}),
        (None, {"filter": {"queue": "shop"}}),
        ([child], {"parent": None}),
        ([child], {"parent": [id, fence + 1, seed, index]}),
        ([child], {"parent": [bytes(16), fence, seed, index]}),
    ]:
        with pytest.raises(PermissionDenied):
            holder.retry(ids, **fields)
    holder.retry([child])
    assert holder.client.states([child, lookalike]) == ["pending", "expired"]


@pytest.mark.parametrize("role", ["worker", "app"])
def test_another_key_may_not_retry_the_child(holder, role):
    holder.client = holder.connect("other", role)
    with pytest.raises(PermissionDenied):
        holder.retry([holder.submit_expired(id=holder.child)])


def test_lease_holder_may_not_retry_a_withdrawn_child(holder):
    holder.client.cancel(holder.client.submit("job", queue="shop", id=holder.child).id)
    with pytest.raises(InvalidState):
        holder.retry([holder.child])
    assert holder.client.states([holder.child]) == ["cancelled"]


def test_permission_ends_with_the_lease(holder):
    holder.session.close()
    with pytest.raises(PermissionDenied):
        holder.retry([holder.submit_expired(id=holder.child)])


def test_child_in_a_hidden_queue_looks_missing(holder):
    with pytest.raises(NotFound) as missing:
        holder.retry([holder.child])
    with pytest.raises(NotFound) as hidden:
        holder.retry([holder.submit_expired("bank", id=holder.child)])
    assert (str(hidden.value), hidden.value.detail) == (str(missing.value), missing.value.detail)
    assert holder.broker.client.states([holder.child]) == ["expired"]


def test_retry_of_an_unfinished_child_is_not_proposed(holder):
    holder.submit_claimed(holder.child)
    with pytest.raises(InvalidState):
        holder.retry([holder.child])


@pytest.mark.parametrize("link", ["delegate", "wait"])
def test_retry_does_not_cascade_to_newer_work(holder, link):
    child = holder.submit_claimed(holder.child)
    other = holder.broker.client.submit("job", queue="shop").raw_id
    rows = [[child.raw_id, child.fence, 0, b"row", None, True]]
    holder.request(lambda rid: m.AppendSteps(rid, uuid.UUID(holder.session.id).bytes, rows), m.AppendStepsReply)
    outcome = [FOLLOW, [other, "result"]] if link == "delegate" else [WAIT, [[[other, True]], None, True]]
    holder.session.report_many([[child.raw_id, child.fence, *outcome]])
    holder.client.cancel(holder.child)
    with pytest.raises(PermissionDenied):
        holder.retry([holder.child])
    assert holder.client.states([other]) == ["cancelled"]


def test_compensation_waits_for_a_later_child_but_not_for_a_hidden_task(holder):
    admin, grant, undo_id = holder.broker.client, holder.grant, uuid.UUID(SHARED).bytes
    hidden = admin.submit("job", queue="bank").raw_id
    spec = admin.set_cron("template", "@yearly", "job", queue="shop").task
    undo = spec._replace(id=undo_id, depends_on=tuple(sorted([(hidden, ON_DONE), (holder.child, ON_DONE)])))

    def store(spec):
        items = [[grant.raw_id, grant.fence, 0, b"row", encode(spec), True]]
        holder.request(lambda rid: m.AppendSteps(rid, uuid.UUID(holder.session.id).bytes, items), m.AppendStepsReply)

    with pytest.raises(PermissionDenied):
        store(undo._replace(queue="bank"))
    store(undo)
    holder.client.submit("job", queue="shop", id=holder.child)
    admin.cancel(grant.raw_id)
    holder.session.close()
    holder.broker.advance(120)
    assert admin.states([undo_id]) == ["waiting"]
    admin.cancel(holder.child)
    assert admin.states([undo_id, hidden]) == ["pending", "pending"]
