"""Django tasks as ordinary tasks of ``tq.contrib.django.app``."""

import functools
import inspect
import json
import logging
import os
import pickle
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, transaction
from django.tasks import TaskResultStatus, default_task_backend, signals, task
from django.test import override_settings
from pydantic import BaseModel

from tests.unit.contrib.django_site import TASKS
from tq import App, BrokerUnavailable, Finished, JsonCodec, Middleware, Retry, current, group, sleep, step
from tq.contrib.django import TqBackend, app, on_commit, options, submission, waiting_thread
from tq.contrib.django.results import _build_error
from tq.errors import ConfigError
from tq.model.views import AttemptError
from tq.protocol.outcomes import attach_log
from tq.testing import MemoryBroker, assert_replays, inline, memory_broker

task: Any = task
calls: list[Any] = []
DAY = 86_400


def with_options(**changes: Any) -> Any:
    default = TASKS["default"]
    return override_settings(TASKS=TASKS | {"default": default | {"OPTIONS": default["OPTIONS"] | changes}})


@pytest.fixture(autouse=True)
def finished() -> Iterator[list[str]]:
    """The status in each ``task_finished`` signal."""
    statuses: list[str] = []

    def receive(task_result: Any, **_: Any) -> None:
        statuses.append(task_result.status)

    calls.clear()
    signals.task_finished.connect(receive)
    yield statuses
    signals.task_finished.disconnect(receive)
    connection.close()


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    with memory_broker() as broker:
        broker.run(app)
        yield broker


@task()
@options(result_ttl=60)
def remind(order: Any) -> Any:
    calls.append(order)
    return order


@app.task
def ship(order: int) -> None:
    calls.append(order)


# ---- Durable tasks -----------------------------------------------------------------------------------

wording = "first"


@pytest.fixture
def deduplication(lenient_histories: None) -> Iterator[None]:
    with with_options(deduplicate_replays=True):
        yield


@app.durable_task
def follow_up(rounds: int) -> None:
    try:
        remind.enqueue(wording)
        on_commit(ship).submit(1)
        sleep(10 * DAY)
        remind.enqueue(wording)
    finally:
        remind.enqueue("last")
    if rounds > 1:
        follow_up.continue_as_new(rounds - 1)


@app.durable_task(runtime="asyncio")
async def follow_up_async() -> None:
    await remind.aenqueue("async")
    await sleep(10 * DAY)


@pytest.mark.parametrize("is_old_history", [False, True])
def test_replays_repeat_no_submission_even_after_its_retention(broker, request, is_old_history) -> None:
    if is_old_history:
        request.getfixturevalue("deduplication")
    follow_up.submit(2)
    follow_up_async.submit()
    broker.advance(DAY)
    assert Counter(calls) == {"first": 1, 1: 1, "async": 1}
    broker.advance(20 * DAY)
    assert Counter(calls) == {"first": 4, 1: 2, "last": 2, "async": 1}


@app.durable_task
def nag() -> None:
    for wait in (lambda: sleep(DAY), lambda: sleep(DAY), ship.options(delay=DAY).submit(1).result, lambda: sleep(DAY)):
        if not current().is_rerun:
            remind.enqueue("guarded")
        remind.enqueue("plain")
        wait()


@pytest.mark.usefixtures("deduplication")
def test_call_that_a_replay_skips_does_not_suppress_a_later_one(broker: MemoryBroker) -> None:
    nag.submit()
    broker.advance(5 * DAY)
    assert Counter(calls) == {"guarded": 4, "plain": 4, 1: 1}


unsent: list[str] = []


@app.durable_task
def flush() -> None:
    while unsent:
        remind.enqueue(unsent.pop())
        on_commit(ship).submit(1)
        if current().attempt == 1:
            raise OSError
    sleep(DAY)
    sleep(DAY)


@pytest.mark.usefixtures("lenient_histories")
def test_old_history_drops_no_call_and_a_replay_warns_once(
    broker: MemoryBroker, caplog: pytest.LogCaptureFixture
) -> None:
    submission._REPLAYS._reported.clear()
    handle = flush.submit()
    for _ in range(3):
        unsent.extend(["equal"] * 2)
        broker.advance(0.9 * DAY)
    assert Counter(calls) == {"equal": 6, 1: 6}
    warned = [record.args for record in caplog.records if record.name == "tq.contrib.django"]
    assert warned == [(remind.module_path,), (ship.name,)]
    assert handle.status().state == "completed"


def test_by_default_a_dry_run_submits_nothing(broker: MemoryBroker) -> None:
    handle = follow_up_async.submit()
    broker.advance(DAY)
    assert_replays(app, broker.client.export_history(handle.id))
    broker.advance(DAY)
    assert calls == ["async"]


class Seats(BaseModel):
    numbers: set[int]


def test_replay_recognizes_a_set_in_another_order() -> None:
    own, numbers = TqBackend("sets", {"OPTIONS": {"deduplicate_replays": True}}).app, [0, 8]

    @own.task
    def book(seats: Seats) -> None:
        calls.append(seats.numbers)

    @own.durable_task
    def travel() -> None:
        numbers.reverse()
        on_commit(book).submit(Seats(numbers=numbers))
        sleep(60)

    with inline(own):
        travel.submit().result()
    assert calls == [{0, 8}]


@pytest.mark.usefixtures("lenient_histories")
def test_plain_task_that_continues_with_its_remaining_rows_submits_each_of_them() -> None:
    own, rows = TqBackend("rows", {"OPTIONS": {"deduplicate_replays": True}}).app, ["ana", "ana"]

    @own.task(name="notify")
    def notify(user: str) -> None:
        calls.append(user)

    @step(name="connect")
    def connect() -> None: ...

    @own.task(name="flush")
    def flush() -> None:
        connect()
        while rows:
            on_commit(notify).submit(rows.pop())
            if current().attempt == 1:
                raise ConnectionError

    with inline(own):
        flush.submit().result()
    assert calls == ["ana", "ana"]


class SaltedPickle:
    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        return "application/x-salted", os.urandom(8) + pickle.dumps(value)

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        return pickle.loads(data[8:])


@pytest.mark.usefixtures("lenient_histories")
def test_call_that_a_replay_cannot_recognize_is_submitted() -> None:
    own = TqBackend("salted", {"OPTIONS": {"deduplicate_replays": True}}).app

    @own.task(codec=SaltedPickle())
    def store(record: Any) -> None:
        calls.append(record.order)

    @own.durable_task
    def archive() -> None:
        on_commit(store).submit(SimpleNamespace(order=7))

    with inline(own):
        archive.submit().result()
    assert calls == [7]


@pytest.mark.usefixtures("deduplication")
def test_changed_call_is_not_submitted_by_a_dry_run_and_is_reported_by_a_replay(
    broker: MemoryBroker, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    handle = follow_up.submit(1)
    broker.advance(DAY)
    monkeypatch.setitem(globals(), "wording", "second")
    assert_replays(app, broker.client.export_history(handle.id))
    broker.advance(DAY)
    assert "second" not in calls
    broker.advance(9 * DAY)
    assert [record.levelname for record in caplog.records if record.name == "tq.contrib.django"] == ["WARNING"]


def test_changed_call_pauses_the_task(broker: MemoryBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    handle = follow_up.submit(1)
    broker.advance(DAY)
    monkeypatch.setitem(globals(), "wording", "second")
    broker.advance(9 * DAY + 20)
    assert (handle.status().divergence.may_repeat, Counter(calls)) == ((remind.module_path,), {"first": 1, 1: 1})


@app.durable_task
def in_transaction(is_committed: bool) -> list[str]:
    with transaction.atomic():
        ids = [remind.enqueue("inside").id, remind.enqueue("inside").id]
        transaction.set_rollback(not is_committed)
    sleep(DAY)
    remind.enqueue(ids)
    sleep(DAY)
    return ids


@pytest.mark.parametrize("is_committed", [True, False])
def test_call_in_a_transaction_is_recorded(broker: MemoryBroker, is_committed: bool) -> None:
    ids = in_transaction.submit(is_committed).result()
    assert (calls, len(set(ids))) == ([*["inside"] * 2 * is_committed, ids], 2)


# ---- Declarations ------------------------------------------------------------------------------------


@options(tags=lambda customer: [customer])
@task()
def refund(order: int, customer: str = "nobody") -> None: ...


@app.on_finished(refund, queue="hooks")
def after_refund(task: Finished[None], order: int, customer: str) -> None:
    calls.append((task.state, order, customer))


@task()
@options(limits=[App().limit("invoices", concurrency=1).per(lambda first: str(first))], unique=lambda first: str(first))
def invoice(order: int, copies: int = 1) -> None: ...


@App().task
def elsewhere() -> None: ...


def test_hook_receives_the_arguments_by_name(broker: MemoryBroker) -> None:
    refund.enqueue(7)
    broker.advance(5)
    assert calls == [("completed", 7, "nobody")]


def test_key_function_receives_the_arguments_that_it_names_or_else_the_call(broker: MemoryBroker) -> None:
    results = [refund.enqueue(7, "ana"), refund.enqueue(7, customer="bo"), refund.enqueue(7)]
    assert [broker.client.get(each.id).tags for each in results] == [("ana",), ("bo",), ("nobody",)]
    assert invoice.enqueue(1).id == invoice.enqueue(1).id != invoice.enqueue(2).id


def test_schedule_runs_a_django_task() -> None:
    own = TqBackend("scheduled", {}).app
    assert own.cron("0 2 * * *", args=[7], tz="UTC")(remind) is remind
    backends = TASKS | {"scheduled": {"BACKEND": "tq.contrib.django.TqBackend"}}
    with override_settings(TASKS=backends), memory_broker() as broker:
        broker.run(own)
        broker.client.set_cron_spec(*own.crons)
        broker.advance(2 * DAY)
    assert calls == [7, 7]
    with pytest.raises(ConfigError, match=r"tq\.contrib\.django"):
        App().cron("0 2 * * *")(remind)


def test_worker_warns_about_tasks_of_another_app(
    broker: MemoryBroker, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TQ_DJANGO_WORKER", "")
    monkeypatch.setattr("tq.contrib.django.discovery.sys", SimpleNamespace(modules={__name__: sys.modules[__name__]}))
    app.adjust_worker_settings(SimpleNamespace(name="worker"))
    (unserved,) = caplog.messages
    assert (elsewhere.name in unserved, ship.name in unserved) == (True, False)


@task()
@options(concurrency_key=None, rate_key=None)
def unlimited() -> None: ...


def test_task_can_opt_out_of_the_default_limits(broker: MemoryBroker) -> None:
    with with_options(task={"concurrency_key": "database", "concurrency": 1, "rate_key": "api", "rate": "1/h"}):
        results = [unlimited.enqueue(), unlimited.enqueue(), remind.enqueue(1), remind.enqueue(2)]
        broker.advance(5)
        assert [broker.client.get(each.id).state == "completed" for each in results] == [True, True, True, False]


# ---- Calls that do not fit ---------------------------------------------------------------------------


def with_tenant(function: Callable[..., Any]) -> Callable[..., Any]:
    wrapper: Any = functools.wraps(function)(lambda *args: function("acme", *args))
    wrapper.__signature__ = inspect.signature(function)  # The proxies of `wrapt` also report the inner signature.
    return wrapper


@task()
@with_tenant
def audit(tenant: str, order: int) -> Any:
    return [tenant, order]


@task()
@transaction.atomic
def book(order: int) -> None: ...


def submit_from_another_version(broker: MemoryBroker, target: Any, *args: Any, **kwargs: Any) -> Any:
    payload = json.dumps({"args": args, "kwargs": kwargs}).encode()
    return target.get_result(broker.client.submit(target.module_path, payload, content_type="application/json").id)


@pytest.mark.parametrize("target", [remind, book], ids=["plain", "decorated"])
def test_only_a_call_from_another_version_waits(broker: MemoryBroker, finished: list[str], target: Any) -> None:
    wrong, newer = target.enqueue(1, language="de"), submit_from_another_version(broker, target, 1, language="de")
    broker.advance(30)
    wrong.refresh()
    newer.refresh()
    assert (wrong.errors[0].exception_class, newer.status, finished) == (TypeError, "READY", ["FAILED"])
    broker.advance(900)
    assert finished == ["FAILED"]


def test_call_without_a_required_argument_waits_only_briefly(broker: MemoryBroker, finished: list[str]) -> None:
    submit_from_another_version(broker, remind)
    broker.advance(30)
    assert finished == []
    broker.advance(600)
    assert finished == ["FAILED"]


def test_decorator_may_supply_arguments(broker: MemoryBroker) -> None:
    results = [audit.enqueue(7), submit_from_another_version(broker, audit, 7)]
    broker.run_until_done()
    assert [audit.get_result(each.id).return_value for each in results] == [["acme", 7]] * 2


# ---- Signals -----------------------------------------------------------------------------------------


@task()
@options(timeout=10, retry=Retry(max_attempts=2))
def end(how: str) -> Any:
    if how == "suspension":
        sleep(DAY)
    if how == "cancellation":
        app.client.cancel(current().id)
    while how in ("cancellation", "timeout"):
        current().wait_cancelled(60)
    return "x" * 11 * 2**20 if how == "oversized result" else None


@pytest.mark.parametrize("how", ["suspension", "cancellation", "timeout", "oversized result"])
def test_task_finished_is_sent_once(broker: MemoryBroker, finished: list[str], how: str) -> None:
    end.enqueue(how)
    broker.advance(2 * DAY)
    assert finished == [TaskResultStatus.SUCCESSFUL if how == "suspension" else "FAILED"]


def test_error_with_only_log_lines_also_states_its_cause() -> None:
    error = _build_error(*attach_log(AttemptError("Timeout", "took too long"), ["connecting"]))
    assert "connecting" in error.traceback
    assert error.traceback.endswith("Timeout: took too long")


# ---- Settings ----------------------------------------------------------------------------------------


class Broken(Middleware):
    def before(self, ctx: Any) -> None:
        raise OSError


class Reversed:
    def encode(self, value: Any, hint: Any) -> tuple[str, bytes]:
        return "application/x-reversed", JsonCodec().encode(value, hint)[1][::-1]

    def decode(self, data: bytes, content_type: str, hint: Any) -> Any:
        return JsonCodec().decode(data[::-1], "application/json", hint)


def test_middleware_wraps_django_tasks(finished: list[str]) -> None:
    with with_options(worker_middleware=[f"{__name__}.Broken"]), inline(app):
        remind.enqueue(1)
    assert (calls, finished) == ([], ["FAILED"])


def test_codec_encodes_arguments_and_results() -> None:
    with with_options(codec=Reversed), inline(app):
        result = remind.get_result(remind.enqueue("secret").id)
        info = app.client.get(result.id)
    assert (result.args, result.return_value) == (["secret"], "secret")
    assert b"secret" not in info.payload + info.result


def test_published_options_apply_to_other_submitters() -> None:
    with with_options(), memory_broker() as broker:
        broker.run(app)
        assert broker.client.get(submit_from_another_version(broker, end, "normally").id).attempts_max == 2


@pytest.mark.parametrize(
    "wrong", [{"codec": "no.such"}, {"middleware": "a.B"}, {"submit_on_commit": "no"}, {"deduplicate_replays": "no"}]
)
def test_invalid_option_is_rejected(wrong: dict[str, Any]) -> None:
    with pytest.raises(ImproperlyConfigured):
        TqBackend("wrong", {"OPTIONS": wrong})


@task()
@options(store_log=True)
def narrate(order: int) -> None:
    logging.getLogger("shop").warning("order %d", order)


def test_django_task_stores_its_log(broker: MemoryBroker) -> None:
    handle = app.tasks[narrate.module_path].handle(narrate.enqueue(7).id)
    handle.result()
    assert [line.partition("shop: ")[2] for line in handle.log() if "shop: " in line] == ["order 7"]


@pytest.mark.parametrize(("given", "executor"), [({}, "asyncio"), ({"runtime": "trio"}, "async")])
def test_runtime_is_a_setting(given: dict[str, Any], executor: str) -> None:
    own = TqBackend(executor, {"OPTIONS": given}).app

    @own.task
    async def fetch() -> None: ...

    assert own.handlers.get(fetch.name).executor == executor


def test_submit_is_immediate_without_submit_on_commit(broker: MemoryBroker) -> None:
    assert app is default_task_backend.app
    with with_options(submit_on_commit=False), transaction.atomic():
        assert ship.submit(1).result() is None


def test_submit_on_commit_covers_every_form(broker: MemoryBroker) -> None:
    def submit_all() -> None:
        ship.submit(1)
        ship.submit_many([(2,), (3,)])
        ship.submit_many([(4,), (5,)], atomic=True)
        group([ship.task(6), ship.task(7)]).submit()
        async_to_sync(ship.asubmit)(8)

    with with_options(submit_on_commit=True), transaction.atomic():
        with transaction.atomic():
            submit_all()
            transaction.set_rollback(True)
        submit_all()
        assert not broker.client.list().tasks
    broker.run_until_done()
    assert sorted(calls) == [*range(1, 9)]


def test_lost_tasks_are_logged_with_type_and_id(caplog: pytest.LogCaptureFixture) -> None:
    with with_options(enqueue_on_commit=True, submit_on_commit=True, unreachable_timeout=0.01):
        with transaction.atomic():
            lost = [(remind.module_path, remind.enqueue(1).id)]
            lost += [(ship.name, ", ".join(handle.id for handle in ship.submit_many([(1,), (2,)])))]
        assert [record.args[:2] for record in caplog.records if record.name == "tq.contrib.django"] == lost
        with pytest.raises(BrokerUnavailable, match=remind.module_path):
            remind.enqueue(1)


def test_changed_asgiref_cannot_bypass_a_transaction(broker: MemoryBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting_thread, "AsyncToSync", object)
    monkeypatch.setattr(waiting_thread.WAITING_THREAD, "result", None)
    with override_settings(TQ_OUTBOX="default"):
        with transaction.atomic(), pytest.warns(RuntimeWarning), pytest.raises(ConfigError, match="asgiref"):
            async_to_sync(ship.asubmit)(1)
        ship.submit(2).result()
    assert calls == [2]


UNDER_GEVENT = """
from gevent import monkey
monkey.patch_all()
import asyncio
from tq.contrib.django.waiting_thread import find_waiting_thread
async def view():
    print(find_waiting_thread(is_coroutine=True))
asyncio.run(view())
"""


def test_gevent_is_not_mistaken_for_a_changed_asgiref() -> None:
    assert subprocess.check_output([sys.executable, "-c", UNDER_GEVENT], text=True) == "None\n"


class Delegating:
    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        self.enqueue = TqBackend(alias, params).enqueue


def test_backend_that_delegates_to_tq_tries_to_reach_its_broker() -> None:
    backend = {"BACKEND": f"{__name__}.Delegating", "OPTIONS": {"brokers": "127.0.0.1:1", "unreachable_timeout": 0.01}}
    with override_settings(TASKS={"default": backend}), pytest.raises(BrokerUnavailable):
        remind.enqueue(1)


# ---- Users' tests ------------------------------------------------------------------------------------


def test_task_leaves_the_enclosing_transaction_open() -> None:
    with transaction.atomic(), inline(app):
        remind.enqueue(1)
        assert connection.cursor().execute("SELECT 1").fetchall() == [(1,)]


@pytest.mark.parametrize(("backend", "expected"), [("immediate.Immediate", [1, 3]), ("dummy.Dummy", [3])])
def test_other_backends_never_reach_a_broker(backend: str, expected: list[int]) -> None:
    with override_settings(TASKS={"default": {"BACKEND": f"django.tasks.backends.{backend}Backend"}}):
        remind.enqueue(1)
        with pytest.raises(ConfigError, match="inline"):
            ship.submit(2)
        with inline(app):
            ship.submit(3)
    assert calls == expected
