"""A workflow that takes several requests starts whole or not at all, whatever happens before and after its commit."""

from collections import Counter
from contextlib import contextmanager
from itertools import count
from uuid import UUID

import pytest

from tq import (
    App,
    Backpressure,
    ClientMiddleware,
    Conflict,
    InvalidRequest,
    InvalidState,
    PayloadTooLarge,
    QueueFull,
    Retry,
    current,
    group,
    limits,
)
from tq.statemachine.table_scan import scan
from tq.statemachine.workflows import plans
from tq.store import keys
from tq.store.tables import Table
from tq.testing import cluster, memory_broker

BATCH = 3
USERS = list(range(10))
operator = pytest.mark.roles(app="operator", reason="retries and purges tasks")


def chain(calls):
    workflow, *rest = calls
    for call in rest:
        workflow = workflow.then(call)
    return workflow


SHAPES = {
    "group": (lambda send: group(map(send.task, USERS)), USERS),
    "chain": (lambda send: chain(map(send.task, USERS)), 9),
    "group, then a task": (lambda send: group(map(send.task, USERS[:9])).then(send.task(9)), 9),
    "task, then a group": (lambda send: send.task(0).then(group(map(send.task, USERS[1:]))), USERS[1:]),
    "nested": (lambda send: group(group(map(send.task, USERS[at::2])) for at in (0, 1)), [USERS[::2], USERS[1::2]]),
    "group of chains": (lambda send: group(chain(map(send.task, USERS[at::2])) for at in (0, 1)), [8, 9]),
}


class Rig(ClientMiddleware):
    """An app whose client calls ``action`` when the broker has accepted the call number ``after`` of ``send``."""

    def __init__(self, after=0, action=None):
        self.app, self.sent, self.runs = App(), [], 0
        self._after, self._action, self._numbers = after, action, count(1)

        @self.app.task(name="send", queue="send")
        def send(user: int) -> int:
            self.sent.append(user)
            return user

        self.send = send

    def after_submit(self, spec, submitted):
        if spec.type == "send" and next(self._numbers) == self._after:
            self._action()

    def returning(self, build, declare="task", **options):
        def plan():
            self.runs += 1
            return build(self.send)

        return getattr(self.app, declare)(name="plan", queue="plan", **options)(plan)

    @contextmanager
    def running(self, broker=None, queues=None):
        with broker or memory_broker() as self.broker:
            self.operator = self.broker.client
            key = queues and self.operator.create_key("app", "worker", queues=queues).key
            with self.app.use(self.broker.new_client(middleware=[self], api_key=key)):
                if "plan" in self.app.tasks:
                    self.planner = self.broker.worker(self.app, queues=["plan"], api_key=key)
                yield self.broker

    def work(self):
        self.broker.worker(self.app, queues=["send"])

    def members(self):
        return list(self.operator.list_all(queue="send"))

    @property
    def txn(self):
        runtime = self.broker._runtime
        return runtime.broker(runtime.leader()).txn

    def has_leftovers(self):
        prefixes = (keys.plan(b""), keys.plan_rows(b""), keys.committed_plan(b""), keys.creating_plan(b""))
        size = keys.unpack_u64(self.txn.get(Table.COUNTS, keys.COUNT_PLAN_BYTES))
        return bool(size) or any(list(scan(self.txn, Table.KEYS, prefix)) for prefix in prefixes)


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(limits, "BATCH_TASKS_MAX", BATCH)
    monkeypatch.setattr(limits, "DEPENDENTS_SLICE", BATCH)


def die():
    raise SystemExit


# ---- Submitted workflows ----


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("queues", [None, ["send"]], ids=["all queues", "restricted key"])
def test_submit_returns_when_all_tasks_exist(shape, queues):
    rig, (build, result) = Rig(), SHAPES[shape]
    with rig.running(queues=queues) as broker:
        handle = build(rig.send).submit()
        assert len(rig.members()) == len(USERS)
        rig.work()
        assert (handle.result(), sorted(rig.sent)) == (result, USERS)
        broker.advance(limits.PLAN_IDLE_MS / 1000 + 1)
        assert not rig.has_leftovers()


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize(("after", "sent"), [(1, []), (2 * BATCH, []), (len(USERS), USERS)])
def test_submitter_that_dies_leaves_nothing_or_everything(shape, after, sent):
    rig = Rig(after, die)
    with rig.running() as broker:
        rig.work()
        with pytest.raises(SystemExit):
            SHAPES[shape][0](rig.send).submit()
        broker.advance(limits.PLAN_IDLE_MS / 1000 + 1)
        assert (sorted(rig.sent), len(rig.members()), rig.has_leftovers()) == (sent, len(sent), False)


def test_idle_upload_is_discarded():
    rig = Rig(BATCH, lambda: rig.broker.advance(limits.PLAN_IDLE_MS / 1000 + 1))
    with rig.running(), pytest.raises(InvalidState):
        SHAPES["group"][0](rig.send).submit()


LAST_CALLS = {
    "unknown dependency": (lambda send: send.options(depends_on=[str(UUID(int=1))]).task(9), InvalidRequest),
    "key of another task": (lambda send: send.options(idempotency_key="taken").task(9), Conflict),
    "key of an earlier call": (lambda send: send.options(idempotency_key="first").task(9), Conflict),
    "ID of an earlier call": (lambda send: send.options(id=str(UUID(int=2))).task(9), Conflict),
    "full queue": (lambda send: send.options(queue="full").task(9), QueueFull),
}


@pytest.mark.parametrize("case", LAST_CALLS)
@pytest.mark.parametrize("is_member", [False, True])
def test_mistake_in_the_last_request_starts_nothing(case, is_member):
    rig, (build_last, error) = Rig(), LAST_CALLS[case]
    with rig.running():
        rig.operator.set_queue("full", max_length=1)
        rig.send.options(queue="full", idempotency_key="taken").submit(-1)
        first = rig.send.options(idempotency_key="first", id=str(UUID(int=2))).task(0)
        calls, last = [first, *map(rig.send.task, USERS[1:9])], build_last(rig.send)
        with pytest.raises(error):
            (group([*calls, last]) if is_member else group(calls).then(last)).submit()
        assert rig.members() == []


def test_call_can_depend_on_the_id_of_a_call_in_an_earlier_request():
    rig, id = Rig(), str(UUID(int=1))
    with rig.running(queues=["send"]):
        first, last = rig.send.options(id=id, delay=5).task(0), rig.send.options(depends_on=[id]).task(9)
        handle = group([first, *map(rig.send.task, USERS[1:9]), last]).submit()
        rig.work()
        assert (handle.result(), rig.sent[-2:]) == (USERS, [0, 9])


@pytest.mark.parametrize("shape", SHAPES)
def test_idempotency_key_works_at_any_size(shape):
    rig, (build, result) = Rig(), SHAPES[shape]
    with rig.running():
        first, second = (build(rig.send).submit(idempotency_key="k") for _ in range(2))
        rig.work()
        assert (second.id, second.result()) == (first.id, result)
        assert build(rig.send).submit(idempotency_key="k").id == first.id
        with pytest.raises(Conflict):
            build(rig.send).then(rig.send.task(10)).submit(idempotency_key="k")
        assert (sorted(rig.sent), rig.app.workflow(first.id).result()) == (USERS, result)


def test_idempotency_key_keeps_the_positions_of_shared_members():
    rig = Rig()
    with rig.running():
        rig.send.options(idempotency_key="own").submit(7)
        calls = [rig.send.options(idempotency_key="own" if user == 7 else None).task(user) for user in USERS]
        first, second = (group(calls).submit(idempotency_key="k") for _ in range(2))
        rig.work()
        assert (first.result(), second.result(), sorted(rig.sent)) == (USERS, USERS, USERS)


@pytest.mark.parametrize("is_taken_first", [True, False], ids=["released", "taken"])
def test_key_that_changes_hands_during_the_upload(is_taken_first):
    """The prediction for the third step is wrong, and the later steps and the handle follow the actual task."""
    others = []

    def change_hands():
        others.append(others.pop().cancel() if is_taken_first else shared.submit(2))

    rig = Rig(2 * BATCH + is_taken_first, change_hands)
    shared = rig.send.options(unique="shared", delay=5)
    with rig.running():
        others += [shared.submit(2)] if is_taken_first else []
        handle = chain([shared.task(2) if user == 2 else rig.send.task(user) for user in USERS]).submit()
        rig.work()
        assert (handle.result(), handle.steps[2].result(), rig.sent) == (9, 2, USERS)
        assert is_taken_first or handle.steps[2].id == others[0].id


@pytest.mark.parametrize(("user", "states"), [(0, {}), (7, {"cancelled": 6})])
def test_conflict_after_the_upload_fails_the_submission(user, states):
    rig = Rig(3 * BATCH, lambda: rig.send.options(queue="other", idempotency_key=str(user)).submit(-1))
    with rig.running() as broker:
        with pytest.raises(Conflict):
            group(rig.send.options(idempotency_key=str(user)).task(user) for user in USERS).submit()
        broker.advance(1)
        assert Counter(task.state for task in rig.members()) == states


def test_restricted_key_cannot_reach_a_hidden_task_that_takes_its_key_after_the_upload():
    rig = Rig(3 * BATCH, lambda: hidden.append(rig.operator.submit("send", queue="hidden", unique="shared")))
    hidden = []
    with rig.running(queues=["send"]):
        with pytest.raises(Conflict) as raised:
            chain([rig.send.options(unique="shared").task(0), *map(rig.send.task, USERS[1:])]).submit()
        assert rig.members() == []
        assert UUID(hidden[0].id).hex not in f"{raised.value} {raised.value.detail}".replace("-", "")


@pytest.mark.parametrize(("limit", "error"), [("PLAN_BYTES_MAX", PayloadTooLarge), ("PLANS_BYTES_MAX", Backpressure)])
def test_uncommitted_bytes_are_bounded(monkeypatch, limit, error):
    monkeypatch.setattr(limits, limit, 1_000)
    rig = Rig()
    with rig.running() as broker:
        with pytest.raises(error):
            SHAPES["group"][0](rig.send).submit()
        assert 0 < sum(plan.size for plan in plans.read_all(rig.txn)) <= 1_000
        broker.advance(limits.PLAN_IDLE_MS / 1000 + 1)
        assert (rig.members(), rig.has_leftovers()) == ([], False)


@pytest.mark.parametrize("after", [BATCH, len(USERS)], ids=["before the commit", "after the commit"])
def test_durable_task_awaits_one_workflow_despite_a_crash(after):
    """The replay's tasks have other headers."""

    def crash():
        rig.broker.worker(rig.app, queues=["plan"])
        rig.planner.kill()

    rig = Rig(after, crash)
    plan = rig.returning(
        lambda send: SHAPES["group"][0](send.options(headers={"fence": str(current().fence)})).result(), "durable_task"
    )
    with rig.running():
        rig.work()
        assert (plan.submit().result(), sorted(rig.sent)) == (USERS, USERS)


# ---- Returned workflows ----


@contextmanager
def half_created(shape, declare="task"):
    """Yield a rig and a task whose returned workflow is waiting for room in its queue."""
    rig = Rig()
    plan = rig.returning(SHAPES[shape][0], declare, retry=Retry(max_attempts=1))
    with rig.running() as broker:
        rig.operator.set_queue("send", max_length=BATCH + 1)
        handle = plan.submit()
        broker.advance(5)
        assert len(rig.members()) == BATCH
        yield rig, handle


@pytest.mark.parametrize("shape", SHAPES)
def test_returned_workflow_waits_for_room(shape):
    with half_created(shape) as (rig, handle):
        assert handle.explain().facts["created_parts"] == [1, 4]
        assert rig.app.workflow(handle.id).progress().state == "running"
        rig.work()
        assert (handle.result(), sorted(rig.sent), rig.runs) == (SHAPES[shape][1], USERS, 1)


def test_group_is_not_abandoned_while_another_queue_has_no_room():
    rig = Rig()
    plan = rig.returning(lambda send: group(send.options(queue=["send", "full"][u == 9]).task(u) for u in USERS))
    with rig.running() as broker:
        rig.operator.set_queue("full", max_length=1)
        rig.send.options(queue="full").submit(-1)
        rig.work()
        handle = plan.submit()
        broker.advance(2 * 3600)
        broker.worker(rig.app, queues=["full"])
        assert handle.result() == USERS


def test_parents_that_fill_their_members_queue_do_not_wait_forever():
    rig = Rig()
    plan = rig.returning(SHAPES["group"][0]).options(queue="send")
    with rig.running():
        rig.operator.set_queue("send", max_length=BATCH)
        handles = [plan.submit() for _ in range(BATCH)]
        rig.work()
        assert [handle.result(timeout=3600) for handle in handles] == [USERS] * BATCH


@operator
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("declare", ["task", "durable_task"])
@pytest.mark.parametrize("pause_s", [0, 5])
def test_cancellation_stops_the_creation_and_a_retry_continues_it(shape, declare, pause_s):
    with half_created(shape, declare) as (rig, handle):
        assert handle.cancel(wait=60) == "cancelled"
        rig.broker.advance(pause_s)
        assert [task.ended for task in rig.members()] == [True] * BATCH
        handle.retry()
        rig.work()
        assert (handle.result(), sorted(rig.sent)) == (SHAPES[shape][1], USERS)
        assert rig.runs == 1 or declare == "durable_task"


@operator
def test_retry_is_refused_after_a_purge_and_the_task_takes_its_plan_along():
    with half_created("chain") as (rig, handle):
        handle.cancel()
        for task in sorted(rig.members(), key=lambda task: task.id, reverse=True):
            rig.operator.purge(task.id)
        with pytest.raises(InvalidState, match="run-again"):
            handle.retry()
        rig.operator.purge(handle.id)
        rig.broker.advance(1)
        assert not rig.has_leftovers()


@pytest.mark.parametrize("action", [lambda: 1 / 0, lambda: current().wait_cancelled(60)], ids=["error", "timeout"])
def test_upload_is_deleted_soon_after_its_attempt(action):
    rig = Rig(2 * BATCH, action)
    plan = rig.returning(SHAPES["group"][0], timeout=5, retry=Retry(max_attempts=1))
    with rig.running() as broker:
        handle = plan.submit()
        broker.advance(5 + 2 * limits.PLAN_CHECK_MS / 1000)
        assert (handle.status().state, rig.members(), rig.has_leftovers()) == ("dead", [], False)


def test_upload_outlasts_slow_middleware():
    rig = Rig(len(USERS), lambda: current().wait_cancelled(2 * limits.PLAN_IDLE_MS / 1000))
    plan = rig.returning(SHAPES["group"][0], timeout=3600)
    with rig.running():
        rig.work()
        assert (plan.submit().result(timeout=3600), rig.runs) == (USERS, 1)


@operator
@pytest.mark.parametrize(("user", "runs"), [(0, 2), (7, 1)])
def test_conflict_after_the_upload_runs_the_function_again_only_if_nothing_exists(user, runs):
    rig = Rig(len(USERS), lambda: rig.operator.submit("other", idempotency_key=str(user)))
    plan = rig.returning(
        lambda send: group(send.options(idempotency_key=str(user)).task(user) for user in USERS),
        retry=Retry(max_attempts=2),
    )
    with rig.running() as broker:
        handle = plan.submit()
        broker.advance(60)
        status = handle.status()
        assert (status.state, rig.runs, "Conflict" in status.error[0]) == ("dead", runs, True)
        assert {task.state for task in rig.members()} <= {"cancelled"}


def test_two_tasks_can_return_one_call_with_an_id():
    rig = Rig()
    plan = rig.returning(lambda send: send.options(id=str(UUID(int=1))).task(4))
    with rig.running() as broker:
        handles = [plan.submit(), plan.submit()]
        broker.advance(1)
        rig.work()
        assert ([handle.result() for handle in handles], rig.sent) == ([4, 4], [4])


# ---- Failures of the brokers ----


def fail_over(rig):
    rig.broker.restart(rig.broker.kill(rig.broker.leader))


def restart_all(rig):
    for node in [rig.broker.lose_power(node) for node in rig.broker.nodes]:
        rig.broker.restart(node)


@pytest.mark.parametrize("fault", [fail_over, restart_all])
def test_upload_survives_a_fault(fault):
    rig = Rig(2 * BATCH, lambda: fault(rig))
    with rig.running(cluster(3)):
        handle = SHAPES["nested"][0](rig.send).submit()
        rig.work()
        assert (handle.result(), sorted(rig.sent)) == (SHAPES["nested"][1], USERS)


@pytest.mark.parametrize("fault", [fail_over, restart_all])
def test_creation_survives_a_fault(fault):
    rig, users = Rig(), list(range(60))
    plan = rig.returning(lambda send: group(map(send.task, users)))
    with rig.running(cluster(3)) as broker:
        handle = plan.submit()
        while not any(each.created for each in plans.read_all(rig.txn)):
            broker.advance(0.001)
        assert all(each.is_creating for each in plans.read_all(rig.txn))
        fault(rig)
        rig.work()
        assert (handle.result(), sorted(rig.sent), rig.runs) == (users, users, 1)
