"""The routes by which an app creates a task, against the rules that every route applies.

Django's routes are in ``tests/unit/contrib/django/test_client_middleware.py``.
"""

import asyncio
import itertools
import logging
import sqlite3
from contextlib import closing, suppress

import attrs
import pytest
from opentelemetry.sdk.trace import TracerProvider

from tests.support.outbox import begin_outbox
from tests.unit.app.client_middleware import SPAN, Recorder, SendTenant, Spans, tenant
from tests.unit.contrib.outbox.fixtures import url
from tq import (
    After,
    App,
    ClientMiddleware,
    CronSpec,
    Fatal,
    Finished,
    InvalidRequest,
    JsonCodec,
    Middleware,
    Retry,
    TaskSpec,
    current,
    first,
    group,
    sleep,
    step,
)
from tq.client.middleware import MiddlewareChain
from tq.client.restricted_hooks import Route
from tq.contrib.opentelemetry import TracingClient, TracingWorker
from tq.contrib.outbox import Relay
from tq.errors import ConfigError
from tq.testing import cluster, inline, memory_broker
from tq.util.app_loading import CHILD_LOADING_MODULE

__all__ = ["url"]

NUMBERS = itertools.count()


class UseTenant(Middleware):
    def around(self, ctx, call_next):
        with tenant(ctx.headers.get("tenant", "public")):
            return call_next()


class Reversed:
    def encode(self, value, hint):
        return "reversed", JsonCodec().encode(value, hint)[1][::-1]

    def decode(self, data, content_type, hint):
        return JsonCodec().decode(data[::-1], "application/json", hint)


def compensate_step(site, task, n):
    step(name="book", undo=task)(lambda n: None)(n)
    raise Fatal("compensate")


def compensate_child(site, task, n):
    site.book.options(undo=task).task(n).result()
    raise Fatal("compensate")


def start_with_signal(site, task, n):
    site.app.signal("poke", int).send_with_start(task.options(unique=task.name).task(n), 1)


def set_schedule(site, task, n):
    site.app.client.set_cron_spec(CronSpec(task.name, "0 0 1 7 *", task.spec(n)))
    site.app.client.run_cron(task.name)


def through_outbox(site, task, n):
    with (
        closing(sqlite3.connect(site.url.removeprefix("sqlite:///"))) as connection,
        connection,
        begin_outbox(connection),
    ):
        task.submit(n)
    with tenant("relay"):
        Relay(site.url, site.app).send()


FULL, HEADERS, NOTHING = "full", "headers", "nothing"
ROUTES = {  # The caller, how much of the middleware applies, and the code that creates the task.
    "submit": ("request", FULL, lambda site, task, n: task.submit(n)),
    "asubmit": ("request", FULL, lambda site, task, n: asyncio.run(task.asubmit(n))),
    "submit_many": ("request", FULL, lambda site, task, n: task.submit_many([(n,)])),
    "atomic batch": ("request", FULL, lambda site, task, n: task.submit_many([(n,)], atomic=True)),
    "client": ("request", FULL, lambda site, task, n: site.app.client.submit_spec(task.spec(n))),
    "chain": ("request", FULL, lambda site, task, n: site.nothing.task().then(task.task(n)).submit()),
    "group": ("request", FULL, lambda site, task, n: group([task.task(n)]).submit()),
    "on_failure": ("request", FULL, lambda site, task, n: site.nothing.task().on_failure(task, n).submit()),
    "outbox": ("request", FULL, through_outbox),
    "child": ("plain", FULL, lambda site, task, n: task.submit(n)),
    "returned workflow": ("plain", FULL, lambda site, task, n: task.task(n)),
    "own group": ("plain", FULL, lambda site, task, n: current().group.submit(task.task(n))),
    "durable child": ("durable", FULL, lambda site, task, n: task.submit(n)),
    "durable batch": ("durable", FULL, lambda site, task, n: task.submit_many([(n,)])),
    "awaited child": ("durable", FULL, lambda site, task, n: task.task(n).result()),
    "first": ("durable", FULL, lambda site, task, n: first(task.task(n))),
    "step compensation": ("durable", HEADERS, compensate_step),
    "child compensation": ("durable", HEADERS, compensate_child),
    "send_with_start": ("request", HEADERS, start_with_signal),
    "schedule": ("request", NOTHING, set_schedule),
}


class Site:
    """An app with middleware, whose ``probe`` method creates a task by one route."""

    def __init__(self, broker, url, caplog, *, is_production):
        self.broker, self.url, self._caplog, self._provider = broker, url, caplog, TracerProvider()
        middleware = [SendTenant(), TracingClient(self._provider)]
        worker_middleware = [TracingWorker(child=True, tracer_provider=self._provider), UseTenant()]
        app = self.app = App(middleware=middleware, worker_middleware=worker_middleware)
        self.nothing, self.book = app.task(name="nothing")(lambda: None), app.task(name="book")(lambda n: None)

        def probe(n: int) -> None: ...

        def host(number: int):
            result = self._call(*self._calls[number])
            return result if hasattr(result, "then") else None

        self._probes = [app.task(name=f"probe{next(NUMBERS)}", priority=77, codec=Reversed())(probe) for _ in range(8)]
        once, self._calls = Retry(max_attempts=1), []
        self._hosts = {"plain": app.task(name="plain", retry=once)(host)}
        self._hosts["durable"] = app.durable_task(name="durable", retry=once)(host)
        broker.use(app)
        if is_production:
            broker._stack.enter_context(app.use(broker.new_client(middleware=middleware)))
        broker.worker(app)

    def _call(self, create, task, n):
        try:
            return create(self, task, n)
        except (Fatal, InvalidRequest) as error:
            self.errors += [] if str(error) == "compensate" else [error]
            raise

    def probe(self, route, n=1, **options):
        """Return the stored tasks and tq's warnings about them, after a request of the tenant acme."""
        caller, _applies, create = ROUTES[route]
        task, self.errors = self._probes.pop().options(**options), []
        with tenant("acme"), self._provider.get_tracer("web").start_as_current_span("request") as span:
            self.trace_id = f"{span.get_span_context().trace_id:032x}"
            if caller == "request":
                with suppress(Fatal, InvalidRequest):
                    self._call(create, task, n)
            else:
                self._calls.append((create, task, n))
                group([self._hosts[caller].task(len(self._calls) - 1)]).submit()
        self.broker.advance(5)
        stored = [self.broker.client.get(each.id) for each in self.broker.client.list_all(type=task.name)]
        records = [record for record in self._caplog.records if record.name.startswith("tq.client")]
        return stored, [record.getMessage() for record in records if f"{task.name}" in record.args]


@pytest.fixture(params=["production", "test broker"])
def site(request, url, caplog):
    caplog.set_level(logging.WARNING, "tq.client")
    with memory_broker() as broker:
        site = Site(broker, url, caplog, is_production=request.param == "production")
        yield site


@pytest.mark.roles(app="operator", reason="sets and runs a schedule")
@pytest.mark.parametrize("route", ROUTES)
def test_every_route_applies_every_rule(site, route):
    applies = ROUTES[route][1]
    (task,), warnings = site.probe(route, tags=["override"])
    assert (task.content_type, task.priority, list(task.tags)) == ("reversed", 77, ["override"])
    if applies is NOTHING:
        assert not {"tenant", "traceparent"} & task.headers.keys()
        assert ["'tenant'" in warning and "Tracing" not in warning for warning in warnings] == [True]
    else:
        assert (task.headers["tenant"], task.headers["traceparent"].split("-")[1]) == ("acme", site.trace_id)
        assert warnings == []

    is_full = applies is FULL
    stored, warnings = site.probe(route, tags=["reject"])
    assert (len(stored), len(warnings)) == ((0, 0) if is_full or route == "send_with_start" else (1, 1))
    (task,), warnings = site.probe(route, tags=["change"])
    assert (task.priority, len(warnings)) == ((1, 0) if is_full else (77, 1))

    stored, _warnings = site.probe(route, n="no integer")
    assert (stored, [type(error) for error in site.errors]) == ([], [InvalidRequest])
    if ROUTES[route][0] != "durable":
        stored, _warnings = site.probe(route, delay=60, expires_in=30)
        assert not stored
        assert any("can never start" in str(error) for error in [*site.errors, *site.broker.errors])


@pytest.mark.parametrize("change", [{"unique": "acme:cart"}, {"queue": "acme"}], ids=str)
def test_middleware_cannot_silently_fail_to_select_the_receiver_of_a_signal(change):
    class Move(ClientMiddleware):
        def before_submit(self, spec):
            return attrs.evolve(spec, **change)

    app = App(middleware=[Move()])
    cart, poke = app.durable_task(name="cart", unique="cart")(lambda: None), app.signal("poke", int)
    with memory_broker() as broker:
        broker.use(app)
        with pytest.raises(InvalidRequest):
            poke.send_with_start(cart.task(), 1)
        assert not broker.client.list().tasks
        poke.send_with_start(cart.options(**change).task(), 1)


def test_low_level_client_rejects_a_task_that_can_never_start():
    with memory_broker() as broker:
        with pytest.raises(InvalidRequest, match="never start"):
            broker.client.submit("late", delay=60, expires_in=30)
        late, early = broker.client.submit_many([TaskSpec("late", delay=60, deadline=30), TaskSpec("early")])
        assert (late.outcome, early.outcome) == ("invalid", "created")


def test_child_process_cannot_repeat_a_submission_by_importing_the_app():
    with memory_broker() as broker:
        token = CHILD_LOADING_MODULE.set("tasks")
        try:
            with pytest.raises(ConfigError, match="__main__"):
                broker.client.submit("seed")
            broker.client.submit("seed", idempotency_key="once")
        finally:
            CHILD_LOADING_MODULE.reset(token)
        assert len(broker.client.list().tasks) == 1


@pytest.mark.parametrize("route", ["submit", "step compensation", "send_with_start"])
def test_a_restricted_task_with_an_idempotency_key_gets_no_custom_header(site, route):
    (task,), warnings = site.probe(route, idempotency_key="key")
    is_full = route == "submit"
    assert ("tenant" in task.headers, len(warnings)) == (is_full, 0 if is_full else 1)
    assert ("traceparent" in task.headers) == (route == "submit")
    assert not any("Tracing" in warning for warning in warnings)


def test_a_compensation_keeps_its_own_headers(site):
    (task,), warnings = site.probe("step compensation", headers={"tenant": "globex"})
    assert (task.headers["tenant"], len(warnings)) == ("globex", 1)


def test_a_childs_compensation_keeps_its_dependencies(site):
    blocker = site.nothing.options(delay=3600).submit()
    (task,), _warnings = site.probe("child compensation", depends_on=[After(blocker.id)])
    assert task.state == "waiting"
    site.broker.advance(3600)
    assert site.broker.client.status(task.id).state == "completed"


def test_a_declared_schedule_that_can_never_start_is_rejected():
    app = App()
    app.cron("0 3 * * *")(app.task(name="late", expires_in=30)(lambda: None).options(delay=60))
    with pytest.raises(ConfigError, match="can never start"):
        app.cron_plans()


def run_saga(*middleware):
    """Run a saga that is replayed twice and then fails, and return the IDs and keys that its parts observed."""
    app, seen = App(middleware=middleware), {}

    def observe() -> None:
        seen[current().type] = (current().id, current().step_id, current().queue)

    child, undo_step, undo_child = (app.task(name=name)(observe) for name in ("child", "undo_step", "undo_child"))

    @app.durable_task(name="saga")
    def saga() -> None:
        step(name="book", undo=undo_step)(observe)()
        child.options(undo=undo_child).task().result()
        sleep(3600)
        sleep(3600)
        raise Fatal("declined")

    with memory_broker() as broker:
        broker.run(app)
        handle = saga.options(id="00000000-0000-7000-8000-000000000001").submit()
        broker.advance(3 * 3600)
        assert len(seen) == 4
        return seen, [each.key for each in broker.client.steps(handle.id).steps]


def test_fresh_headers_change_no_key_or_id_and_replays_call_no_middleware():
    recorder = Recorder()
    assert run_saga(recorder) == run_saga()
    assert (recorder.before, recorder.after) == (["saga", "undo_step", "undo_child", "child"], ["saga", "child"])


def test_middleware_that_submits_for_a_compensation_does_not_pause_the_replay():
    class Audit(ClientMiddleware):
        def before_submit(self, spec):
            if spec.type == "release":
                audit.submit()
            return spec

    app, audited = App(middleware=[Audit()]), []
    audit, release = app.task(name="audit")(lambda: audited.append(1)), app.task(name="release")(lambda: None)

    @app.durable_task
    def saga() -> None:
        step(lambda: None, name="book", undo=release)()
        sleep(3600)

    with memory_broker() as broker:
        broker.run(app)
        handle = saga.submit()
        broker.advance(3700)
        assert (broker.client.get(handle.id).state, audited) == ("completed", [1])


def test_faulty_middleware_cannot_stop_a_compensation(caplog):
    class Faulty(ClientMiddleware):
        def __init__(self, result):
            self.result = result

        def before_submit(self, spec):
            return self.result(spec) if spec.type.startswith("undo") else spec

    faults = [
        lambda spec: None,
        lambda spec: spec.headers.clear() or spec,
        lambda spec: attrs.evolve(spec, headers={"large": "x" * 10**6}),
        lambda spec: attrs.evolve(spec, headers={"tenant": None}),
        lambda spec: attrs.evolve(spec, queue="other"),
    ]
    assert run_saga(*map(Faulty, faults)) == run_saga()
    assert [record.args[0] for record in caplog.records if record.name == "tq.client.middleware"] == [
        "undo_step",
        "undo_child",
    ]


@pytest.mark.parametrize("kind", ["inline", "memory_broker", "cluster"])
def test_a_test_broker_runs_middleware_in_full(kind):
    recorder = Recorder()
    app = App(middleware=[recorder])
    task = app.task(name="task")(lambda: current().headers["request"])
    with {"inline": lambda: inline(app), "memory_broker": memory_broker, "cluster": cluster}[kind]() as broker:
        if kind != "inline":
            broker.run(app)
        assert [task.submit().result(), asyncio.run(task.asubmit()).result()] == ["1", "2"]
    assert (len(recorder.after), recorder.requests.count("submit_spec")) == (2, 2)


def test_a_hook_is_shown_the_headers_of_its_task():
    app, seen = App(middleware=[SendTenant()]), []
    task = app.task(name="task")(lambda: None)

    @app.on_finished(task, name="hook", queue="default")
    def hook(finished: Finished[None]) -> None:
        seen.append((dict(finished.headers), current().headers.get("tenant")))

    with memory_broker() as broker, tenant("acme"):
        broker.run(app)
        task.submit()
        broker.run_until_done()
    assert seen == [({"tenant": "acme"}, None)]
    assert "headers" not in attrs.fields_dict(Finished), "a field would change the key of a step that receives it"
    assert Finished("id", "completed").headers == {}


@pytest.mark.parametrize(
    ("name", "middleware", "is_split"),
    [("tenant", [UseTenant()], True), ("tenant", [TracingWorker()], False), ("traceparent", [UseTenant()], False)],
)
def test_a_batch_with_mixed_headers_is_split(name, middleware, is_split):
    app = App(worker_middleware=middleware)

    @app.batch_task(name=f"index{next(NUMBERS)}", size=2, wait=20)
    def index(documents: list[str]) -> list[int]:
        return [len(documents)] * len(documents)

    with memory_broker() as broker:
        broker.run(app)
        handles = [index.options(headers={name: value}).submit("document") for value in "ab"]
        assert [handle.result() for handle in handles] == [1 if is_split else 2] * 2


def test_a_compensation_leaves_no_context_variable_that_only_after_submit_resets():
    app = App(middleware=[spans := Spans()])
    release = app.task(name="release")(lambda: None)
    book = app.task(name="book")(lambda: None)

    @app.durable_task(name="trip")
    def trip() -> str | None:
        book.options(undo=release).submit()
        return SPAN.get()

    with memory_broker() as broker:
        broker.run(app)
        assert trip.submit().result() is None
    assert spans.ended == ["trip", "book"]


@pytest.mark.no_keys(reason="the app must use the client that the test patches")
def test_a_patch_of_the_brokers_client_applies_to_an_app_with_middleware():
    app = App(middleware=[SendTenant()])
    task = app.task(name="task")(lambda: None)

    def fail(*_args, **_kwargs):
        raise OSError

    with memory_broker() as broker:
        broker.use(app)
        broker.client.submit_spec = fail
        with pytest.raises(OSError):
            task.submit()
        del broker.client.submit_spec  # This is how `unittest.mock` ends a patch.
        assert broker.client.get(task.submit().id).headers == {"tenant": "public"}


def test_volatile_headers_must_not_be_one_string():
    recorder = Recorder()
    recorder.volatile_headers = "request"
    with pytest.raises(InvalidRequest, match="volatile_headers"):
        MiddlewareChain([recorder])


@pytest.mark.parametrize("route", [Route.COMPENSATION, Route.SIGNAL])
@pytest.mark.parametrize(
    ("change", "gets_header"),
    [
        pytest.param(lambda payload: {"payload": payload.hex().encode()}, False, id="encoded"),
        pytest.param(lambda payload: {"payload": b'{"file": "1"}'}, False, id="offloaded"),
        pytest.param(lambda payload: {"payload": b"packed", "content_type": "packed"}, True, id="new content type"),
        pytest.param(lambda payload: {"payload": payload.replace(b"ai", b"**")}, True, id="masked"),
        pytest.param(lambda payload: {"priority": 1}, True, id="unchanged"),
    ],
)
def test_a_header_does_not_describe_an_ignored_change_of_the_payload(route, change, gets_header, caplog):
    class Pack(ClientMiddleware):
        def before_submit(self, spec):
            return attrs.evolve(spec, headers={**(spec.headers or {}), "packed": "1"}, **change(spec.payload))

    plain = b'{"text": "plain"}'
    for middleware in itertools.permutations([SendTenant(), Pack()]):
        caplog.clear()
        spec = MiddlewareChain(middleware).add_headers(TaskSpec("retract", plain), route)
        assert (spec.payload, spec.headers["tenant"], "packed" in spec.headers) == (plain, "public", gets_header)
        assert ("'packed'" in caplog.text) != gets_header


@pytest.mark.roles(worker="worker,operator", reason="sets and runs a schedule")
@pytest.mark.parametrize("route", ROUTES)
def test_every_route_passes_the_owner_on(url, caplog, route):
    caller, _applies, create = ROUTES[route]
    with memory_broker() as broker:
        site = Site(broker, url, caplog, is_production=False)
        task, site.errors = site._probes.pop(), []
        site._calls.append((create, task, 1))
        group([site._hosts["durable" if caller == "durable" else "plain"].task(0)]).options(owner="acme").submit()
        broker.advance(5)
        assert [each.tags for each in broker.client.list_all(type=task.name)] == [("tq-owner:acme",)]
