"""The option ``owner``, its inheritance, and the tasks that a cancellation by tag spares."""

from contextlib import ExitStack, contextmanager

import pytest

from tq import App, Debounce, Fatal, Finished, InvalidRequest, Retry, Unique, group, sleep, step
from tq.model.owners import owner_of
from tq.statemachine import format_version
from tq.statemachine.commands import admin
from tq.testing import memory_broker

ACME = "tq-owner:acme"
DAY = 86_400


@pytest.fixture
def app():
    return App(task_defaults={"retry": Retry(max_attempts=1)})


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


def declare(app, name, **options):
    return app.task(name=name, **options)(lambda: None)


def owners(broker):
    return {task.type: owner_of(task.tags) for task in broker.client.list_all()}


def states(broker, type):
    return [task.state for task in broker.client.list_all(type=type)]


def test_everything_that_a_task_creates_inherits_its_owner(app, broker):
    names = ["child", "member", "in_step", "undo", "returned", "batch", "low", "from_hook", "other", "none"]
    child, member, in_step, undo, returned, batch, _low, from_hook, other, none = (declare(app, each) for each in names)
    common, review = declare(app, "common", owner=None), app.promise("review", bool)
    delegate = app.task(name="delegate")(lambda: returned.task())

    @step(name="reserve", undo=undo)
    def reserve() -> None:
        in_step.options(tags=["email"]).submit()
        app.client.submit("low", b"{}", delay=DAY)

    @app.durable_task(name="root", owner=lambda customer: customer)
    def root(customer: str, run: int = 1) -> None:
        if run == 1:
            root.continue_as_new(customer, 2)
        reserve()
        batch.submit_many([(), ()])
        other.options(owner=7).submit()
        none.options(owner=None).submit()
        common.submit()
        child.task().result()
        delegate.task().result()
        group([member.task(), member.task()]).result()
        review.task().result()

    @app.on_finished(root, queue="hooks", name="hook")
    def hook(task: Finished[None]) -> None:
        from_hook.submit()

    broker.run(app)
    handle = root.submit("acme")
    broker.advance(60)
    handle.cancel()
    broker.advance(60)
    inherited = dict.fromkeys([*names, "root", "hook", "review", "delegate"], "acme")
    assert owners(broker) == inherited | {"other": "7", "none": None, "common": None}


def test_a_workflow_takes_an_owner(app, broker):
    first, member = declare(app, "first"), declare(app, "member")
    last, other = app.task(name="last")(lambda _result: None), declare(app, "other", owner="bolt")
    broker.run(app)
    first.task().then(last).options(owner="acme").result()
    assert group([member.task(), other.task()]).options(owner="acme").submit().results() == [None, None]
    assert owners(broker) == {"first": "acme", "last": "acme", "member": "acme", "other": "bolt"}


@pytest.mark.parametrize("owner", ["", " a", "a\n", "a" * 120, 1.5, ["a"]])
def test_an_invalid_owner_is_rejected(broker, owner):
    with pytest.raises(InvalidRequest, match="owner"):
        broker.client.submit("work", owner=owner)


@pytest.mark.parametrize(("fair_key", "expected"), [(None, "abab"), ("all", "aabb")])
def test_the_owner_is_the_default_fair_key(app, broker, fair_key, expected):
    started = []
    work = app.task(name="work", owner=lambda name: name, fair_key=fair_key)(lambda name: started.append(name))
    broker.run(app, concurrency=1)
    work.submit_many([(name,) for name in "aabb"])
    broker.run_until_idle()
    assert "".join(started) == expected


@contextmanager
def exiting(action):
    yield
    action()


class Exit:
    def __init__(self, action):
        self.action = action

    def __enter__(self):
        pass

    def __exit__(self, *_error):
        self.action()


def in_finally(action, body):
    try:
        body()
    finally:
        action()


def in_exit(action, body):
    with Exit(action):
        body()


def in_generator(action, body):
    with exiting(action):
        body()


def in_stack(action, body):
    with ExitStack() as stack:
        stack.callback(action)
        body()


ACTIONS = {
    "submit": lambda refund: refund.submit(),
    "await": lambda refund: refund.task().result(),
    "group": lambda refund: group([refund.task()]).result(),
    "step": lambda refund: step(name="release")(lambda: refund.submit().id)(),
}


@pytest.mark.parametrize("action", ACTIONS)
@pytest.mark.parametrize(
    ("block", "seconds"), [(in_finally, DAY), (in_finally, 1), (in_exit, DAY), (in_generator, 1), (in_stack, 1)]
)
def test_calls_in_blocks_are_spared(app, broker, block, seconds, action):
    pay, work = declare(app, "pay", delay=300), declare(app, "work", delay=300)
    refund = app.task(name="refund", delay=300)(lambda: pay.submit().id)

    @app.durable_task(name="order", owner="acme")
    def order() -> None:
        work.submit()
        block(lambda: ACTIONS[action](refund), lambda: sleep(seconds))

    broker.run(app)
    order.submit()
    for _ in range(12):
        broker.advance(100)
        broker.client.cancel_where(tag=ACME)
    assert [states(broker, each) for each in ("work", "refund", "pay")] == [["cancelled"], ["completed"], ["completed"]]


@pytest.mark.parametrize("runtime", ["trio", "asyncio"])
@pytest.mark.parametrize("kind", ["task", "durable_task"])
def test_a_coroutines_cleanup_is_spared_without_an_owner(app, broker, runtime, kind):
    refund, notify = declare(app, "refund", delay=300, tags=["t"]), declare(app, "notify", delay=300, tags=["t"])

    @getattr(app, kind)(name="order", runtime=runtime)
    async def order() -> None:
        try:
            int("declined")
        except ValueError:
            await notify.asubmit()
        finally:
            await refund.asubmit()

    broker.run(app)
    order.submit().result()
    assert broker.client.dry_run("cancel", tag="t").count == 1
    job = broker.client.cancel_where(tag="t")
    assert (job.done, job.spared, job.failed) == (1, 1, 0)
    assert (states(broker, "notify"), states(broker, "refund")) == (["cancelled"], ["scheduled"])
    assert broker.client.cancel_where(tag="t", type="refund").spared == 1


@pytest.mark.parametrize("starter", ["hook", "finally"])
def test_a_spared_loop_is_reported_with_a_remedy_that_stops_it(app, broker, starter, caplog):
    @app.task(name="poll", tags=["feed 1"], delay=60)
    def poll() -> None:
        if starter == "finally":
            in_finally(poll.submit, lambda: None)

    @app.on_finished(poll, states=["completed"], queue="hooks", name="hook")
    def hook(task: Finished[None]) -> None:
        if starter == "hook":
            poll.submit()

    broker.run(app)
    poll.submit()
    broker.advance(200)
    assert broker.client.cancel_where(tag="feed 1").spared == 1
    assert "tq list --tag 'feed 1' --state live" in caplog.text
    broker.client.cancel_many([task.id for task in broker.client.list_all(tag="feed 1", state="live")])
    broker.advance(200)
    assert sorted(states(broker, "poll")) == ["cancelled", *["completed"] * 3]


@pytest.mark.parametrize(("first", "is_spared"), [("acme", False), ("bolt", True), ("cleanup", True)])
def test_a_superseding_task_is_spared_like_the_work_that_it_replaces(app, broker, first, is_spared):
    index = declare(app, "index", unique=Unique("k", overlap="cancel"), delay=300)
    cleanup = app.task(name="cleanup", owner="acme")(lambda: in_finally(index.submit, lambda: None))
    broker.run(app)
    (cleanup if first == "cleanup" else index.options(owner=first)).submit()
    broker.advance(10)
    for _ in range(2):
        handle = index.options(owner="acme").submit()
    assert broker.client.cancel_where(tag=ACME).spared == is_spared
    broker.advance(600)
    assert handle.status().state == ("completed" if is_spared else "cancelled")
    assert states(broker, "index").count("completed") == is_spared


def test_a_purge_by_tag_keeps_a_dead_compensation_but_no_hook(app, broker):
    @app.task(name="release")
    def release() -> None:
        raise Fatal("refused")

    @app.durable_task(name="order", tags=["t"], owner="acme")
    def order() -> None:
        step(name="hold", undo=release)(lambda: None)()
        raise Fatal("declined")

    @app.on_finished(order, queue="hooks", name="hook", tags=["own"])
    def hook(task: Finished[None]) -> None:
        raise Fatal("bounced")

    broker.run(app)
    order.submit()
    broker.advance(600)
    assert [task.tags for task in broker.client.list_all(type="hook")] == [("t", ACME, "own")]
    assert broker.client.purge_where(tag=ACME, type="release").spared == 1
    assert broker.client.purge_where(tag=ACME).spared == 1
    assert (states(broker, "release"), states(broker, "hook")) == (["dead"], [])


@pytest.mark.parametrize("second", ["acme", "bolt"])
@pytest.mark.parametrize("action", ["submit", "await", "group"])
@pytest.mark.parametrize(
    "options", [{"unique": "k", "delay": 300}, {"idempotency_key": "k", "delay": 300}], ids=["unique", "idempotent"]
)
def test_only_work_that_another_owner_has_received_is_spared(app, broker, options, action, second):
    index = declare(app, "index").options(**options)
    edit = app.durable_task(name="edit", owner="acme")(lambda: ACTIONS[action](index) and None)
    broker.run(app)
    edit.submit()
    broker.advance(60)
    assert index.options(owner=second).submit().outcome == "duplicate"
    assert broker.client.cancel_where(tag=ACME).spared == (second == "bolt")
    broker.advance(600)
    assert states(broker, "index") == ["completed" if second == "bolt" else "cancelled"]
    assert owners(broker)["index"] == "acme"


def test_a_repeat_with_another_owner_is_a_duplicate_after_the_purge(app, broker):
    index = declare(app, "index", timeout=5).options(idempotency_key="k")
    broker.run(app)
    index.options(owner="acme").submit().result()
    assert broker.client.purge_where(tag=ACME).done == 1
    assert index.options(owner="bolt").submit().outcome == "duplicate"


def test_a_replacement_for_another_owners_debounced_task_is_spared(app, broker):
    index = declare(app, "index", unique=Debounce("k", seconds=300))
    broker.run(app)
    handle = index.options(owner="bolt").submit()
    index.options(owner="acme").submit()
    assert broker.client.cancel_where(tag=ACME).spared == 1
    assert handle.result() is None


def test_a_shared_promise_and_the_children_of_a_shared_task_are_spared(app, broker):
    review, part = app.promise("review", bool), declare(app, "part", delay=300)
    build = app.durable_task(name="build", unique="k")(lambda: part.task().result())

    @app.durable_task(name="edit")
    def edit() -> bool:
        build.submit()
        return review.task(key="terms").result()

    broker.run(app)
    edit.options(owner="acme").submit()
    broker.advance(60)
    handle = edit.options(owner="bolt").submit()
    broker.advance(60)
    assert broker.client.cancel_where(tag=ACME).spared == 3
    broker.advance(600)
    review.complete("terms", True)
    assert (handle.result(), states(broker, "build")) == (True, ["completed"])


def test_an_earlier_log_format_accepts_repeats_from_other_owners_and_cleanups(app, monkeypatch):
    for module in ("retention", "sparing"):
        monkeypatch.setattr(f"tq.statemachine.tasks.{module}.OWNERS_FORMAT", 255)
    index = declare(app, "index", tags=["t"], delay=300).options(idempotency_key="k")
    edit = app.task(name="edit")(lambda: in_finally(index.submit, lambda: None))
    with memory_broker() as broker:
        broker.run(app)
        index.options(owner="acme").submit()
        for owner in ("bolt", None):
            assert index.options(owner=owner).submit().outcome == "duplicate"
            edit.options(owner=owner).submit().result()
        assert [task.tags for task in broker.client.list_all(type="index")] == [("t", ACME)]


@pytest.mark.no_keys(reason="the fixture creates its keys in the newest format")
def test_a_cleanup_is_not_marked_while_an_older_repeat_would_conflict(app, monkeypatch):
    monkeypatch.setattr(format_version, "FORMATS", range(1, 15))
    monkeypatch.setattr(admin, "FORMAT", 14)
    index = declare(app, "index", tags=["t"])
    edit = app.task(name="edit")(lambda: in_finally(index.submit, lambda: None))
    with memory_broker() as broker:
        broker.run(app)
        edit.submit().result()
        assert [task.tags for task in broker.client.list_all(type="index")] == [("t",)]
        with pytest.raises(InvalidRequest, match="at most 32 tags"):
            broker.client.submit("index", tags=[*map(str, range(32)), "tq-cleanup"])


@pytest.mark.parametrize(("count", "owner"), [(32, None), (31, "acme")])
def test_marks_do_not_count_toward_the_limit_on_tags(app, broker, count, owner):
    refund = declare(app, "refund", tags=list(map(str, range(count))), delay=300)
    order = app.task(name="order", owner=owner)(lambda: in_finally(refund.submit, lambda: None))
    broker.run(app)
    order.submit().result()
    assert (broker.client.cancel_where(tag="0").spared, states(broker, "refund")) == (1, ["scheduled"])
    with pytest.raises(InvalidRequest, match="at most 32 tags"):
        broker.client.submit("refund", tags=[*map(str, range(33)), "tq-cleanup"])


@pytest.mark.parametrize("second", ["bolt", None])
@pytest.mark.parametrize("options", [{}, {"owner": None}, {"owner": "own"}])
def test_a_batch_with_several_owners_creates_no_task_without_one(broker, second, options):
    app, errors = App(), []
    child, delivery = declare(app, "child"), app.promise("delivery", bool)

    @app.batch_task(name="send", size=2)
    def send(items: list[int]) -> None:
        delivery.complete("sent", True)
        try:
            child.options(**options).submit()
        except InvalidRequest as error:
            errors.append("different owners" in str(error))

    broker.run(app)
    handles = [send.options(owner=owner).submit(1) for owner in ("acme", second)]
    handles[0].result()
    created = [owner_of(task.tags) for task in broker.client.list_all(type="child")]
    assert (errors, created) == (([], [options["owner"]]) if options else ([True], []))
