"""Each way in which a submission can end, or wait indefinitely, without running, and what tq reports about it."""

import json
from collections.abc import Callable
from contextlib import nullcontext
from datetime import timedelta
from typing import NamedTuple

import pytest
import structlog

from tests.unit.cli.fake import run
from tq import (
    After,
    App,
    CronSpec,
    Debounce,
    Fatal,
    JsonCodec,
    Retry,
    Snooze,
    TaskSpec,
    TqError,
    Unique,
    WaitTimeout,
    sleep,
)
from tq.auth.permissions import QueueScope
from tq.broker.leader.services.log_dropped_work import NEVER_DUE_EVENT
from tq.cli.options import payload as payload_option
from tq.client.notices import Notices
from tq.model.enums import State
from tq.statemachine.views.notes import scan_work_notes
from tq.testing import inline, memory_broker
from tq.testing.in_memory import OUT_OF_REACH_MESSAGE

app = App()
DAY = 86_400


@app.task(name="remind")
def remind(booking: int = 0) -> None: ...


@app.task(name="ship")
def ship() -> None: ...


@app.task(name="broken")
def broken() -> None:
    raise Fatal("no")


@app.task(name="patient")
def patient() -> None:
    raise Snooze(DAY)


@pytest.fixture(autouse=True)
def allow_tasks_that_never_start(monkeypatch):
    """Submit as a client in another language would, so that the broker has such tasks to report."""
    monkeypatch.setattr("tq.client.gate.reject_never_due", lambda _spec, _now_ms: None)


@pytest.fixture
def broker():
    with memory_broker() as broker:
        broker.run(app)
        yield broker


def submit(broker, type_="remind", payload=b"{}", **options):
    return broker.client.submit(type_, payload, content_type="application/json", **options)


def tq(broker, *arguments):
    return json.loads(run(nullcontext(broker.client), *arguments, "--output", "json").stdout)


def diagnose(broker):
    """Return the subjects of the doctor's findings. An exclamation mark follows those that change the exit code."""
    marks = {"note": "", "wrong": "!"}
    return {row["about"] + marks[row["state"]] for row in tq(broker, "doctor")["findings"] if row["state"] != "ok"}


def leader_of(broker):
    return broker._runtime.broker(broker._runtime.leader())


def tomorrow(broker):
    return broker.now + timedelta(days=1)


def plain(type_="remind", **options):
    return lambda broker: submit(broker, type_, **options)


def after(prepare, type_="remind", **options):
    def act(broker):
        prepare(broker)
        return submit(broker, type_, **options)

    return act


def followed_by(change, **options):
    def act(broker):
        task = submit(broker, **options)
        change(broker, task.id)
        return task

    return act


def child_of(parent, type_="remind", on="success", **options):
    return lambda broker: submit(broker, type_, depends_on=[After(parent(broker).id, on)], **options)


def queue(**settings):
    return lambda broker: broker.client.set_queue("default", **settings)


def pause(broker):
    broker.client.pause("default")


def retry_beside_successor(broker, id):
    broker.client.cancel(id)
    submit(broker, unique="k", delay=DAY)
    broker.client.retry(id, delay=DAY)


def sleep_and_remove(broker):
    old = App()
    old.durable_task(name="old")(lambda: sleep(DAY))
    worker, task = broker.worker(old), submit(broker, "old")
    broker.advance(1)
    worker.stop()
    return task


class Case(NamedTuple):
    """A submission, with its state and a part of its explanation after ten seconds."""

    act: Callable
    state: str
    why: str
    doctor: str = ""
    logs: str = ""  # Which of the client and the broker warn.
    outcome: str = "created"


LATE = Debounce("k", seconds=DAY)
CASES = {
    "expiry before the delay": Case(
        plain(delay=DAY, expires_in=5), "expired", "before it was due", "never due", "broker"
    ),
    "deadline before the delay": Case(
        plain(delay=DAY, deadline=5), "dead", "before it was due", "never due, dead", "broker"
    ),
    "expiry before the debounce": Case(
        plain(unique=LATE, expires_in=60), "scheduled", "`expires_in`", "never due", "broker"
    ),
    "deadline before the debounce": Case(
        plain(unique=LATE, deadline=60), "scheduled", "`deadline`", "never due", "broker"
    ),
    "expiry before not_before": Case(
        lambda b: submit(b, not_before=tomorrow(b), expires_in=60), "scheduled", "`expires_in`", "never due", "broker"
    ),
    "deadline before not_before": Case(
        lambda b: submit(b, not_before=tomorrow(b), deadline=60), "scheduled", "`deadline`", "never due", "broker"
    ),
    "a timedelta and seconds": Case(
        plain(delay=timedelta(days=1), expires_in=60), "scheduled", "`expires_in`", "never due", "broker"
    ),
    "correct timedelta": Case(
        lambda b: submit(b, not_before=tomorrow(b), deadline=timedelta(days=2)), "scheduled", "delayed"
    ),
    "the queue's expiry": Case(after(queue(expires_in=60), delay=DAY), "scheduled", "delayed"),
    "expiry after a dependency": Case(
        lambda b: child_of(plain(), not_before=tomorrow(b), expires_in=60)(b),
        "scheduled",
        "`expires_in`",
        "never due",
        "broker",
    ),
    "expiry in the queue": Case(after(pause, expires_in=5), "expired", "no worker started", "expired"),
    "deadline in the queue": Case(after(pause, deadline=5), "dead", "before it started", "dead"),
    "same idempotency key": Case(
        after(plain(idempotency_key="k"), idempotency_key="k"), "completed", "completed", outcome="duplicate"
    ),
    "same unique key": Case(
        after(plain(unique="k", delay=DAY), unique="k"), "scheduled", "delayed", outcome="duplicate"
    ),
    "a retry shares the key": Case(
        followed_by(retry_beside_successor, unique="k", delay=DAY), "scheduled", "same unique key", "shared key"
    ),
    "replaced": Case(followed_by(lambda b, _id: submit(b, unique=LATE), unique=LATE), "cancelled", "replaced"),
    "cancelled": Case(followed_by(lambda b, id: b.client.cancel(id), delay=DAY), "cancelled", "before it started"),
    "failed dependency": Case(child_of(plain("broken")), "skipped", "is dead", "dead"),
    "unneeded handler": Case(child_of(plain(), on="failure"), "skipped", "unnecessary"),
    "open promise": Case(child_of(plain("approval", promise=True)), "waiting", "promise"),
    "paused queue": Case(after(pause), "pending", "paused", "paused"),
    "held order key": Case(after(plain("patient", order_key="k"), order_key="k"), "pending", "order key"),
    "spent rate": Case(after(plain(rate_key="k", rate="1/d"), rate_key="k"), "pending", "rate limit"),
    "unknown type": Case(plain("old"), "pending", "no connected worker", "no worker!"),
    "delayed, unknown type": Case(plain("old", delay=DAY), "scheduled", "no connected worker", "unserved task"),
    "delayed, unknown queue": Case(plain(queue="old", delay=DAY), "scheduled", "no connected worker", "unserved task"),
    "dependent, unknown type": Case(
        child_of(plain(delay=DAY), "old"), "waiting", "no connected worker", "unserved task"
    ),
    "suspended, unknown type": Case(sleep_and_remove, "waiting", "no connected worker", "unserved task"),
    "wrong argument name": Case(plain(payload=b'{"bookingId": 1}'), "scheduled", "bookingId", "bad arguments"),
    "wrong argument type": Case(plain(payload=b'{"booking": "1"}'), "scheduled", "booking", "bad arguments"),
    "unreadable payload": Case(plain(payload=b"[1]"), "dead", "JSON object", "dead"),
    "correct reminder": Case(lambda b: submit(b, not_before=tomorrow(b), expires_in=DAY + 60), "scheduled", "delayed"),
    "correct overdue reminder": Case(lambda b: submit(b, not_before=1, expires_in=5), "completed", "completed"),
    "correct snooze": Case(plain("patient"), "scheduled", "snoozed"),
    "correct expiry of a promise": Case(plain("approval", promise=True, expires_in=5), "expired", "`expires_in`"),
}


def list_warners(broker_lines):
    return ["broker" for line in broker_lines if line["event"] == NEVER_DUE_EVENT]


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_reports(case):
    with structlog.testing.capture_logs() as lines, memory_broker() as broker:
        broker.run(app)
        task = case.act(broker)
        broker.advance(10)
        leader_of(broker).tick()  # The simulation skips idle ticks.
        explanation = tq(broker, "explain", task.id)
        assert (task.outcome, explanation["facts"]["state"]) == (case.outcome, case.state)
        assert case.why in explanation["why"]
        assert diagnose(broker) == set(filter(None, case.doctor.split(", ")))
    assert list_warners(lines) == case.logs.split()


def test_cases_cover_every_state():
    assert {case.state for case in CASES.values()} == {state.name.lower() for state in State} - {"running", "purged"}


@pytest.mark.parametrize(
    ("act", "code"),
    [
        (after(plain("ship", idempotency_key="k"), idempotency_key="k"), "CONFLICT"),
        (after(queue(max_length=0)), "QUEUE_FULL"),
        (plain(delay=1, not_before=1), "INVALID"),
        (plain(headers={"large": "x" * 10_000}), "TOO_LARGE"),
    ],
)
def test_rejection_is_raised(broker, act, code):
    with pytest.raises(TqError) as raised:
        act(broker)
    assert code in raised.value.code
    assert not broker.client.list(type="remind").tasks


def test_each_type_is_logged_once():
    doomed = {"delay": 60, "expires_in": 1}
    with structlog.testing.capture_logs() as lines, memory_broker() as broker:
        broker.run(app)
        broker.client.submit_many([TaskSpec("remind", **doomed)] * 2)
        submit(broker, "ship", **doomed)
        broker.advance(1)
    assert list_warners(lines) == ["broker", "broker"]


def test_note_about_a_drop_ends_after_a_day(broker):
    submit(broker, delay=60, expires_in=1)
    broker.advance(DAY + 1)
    assert diagnose(broker) == set()


def test_schedule_of_a_removed_type(broker):
    broker.client.set_cron_spec(CronSpec("current", "@yearly", remind.spec()))
    broker.client.set_cron_spec(CronSpec("stale", "@yearly", TaskSpec("old")))
    assert diagnose(broker) == {"unserved schedule"}
    broker.client.pause_cron("stale")
    assert diagnose(broker) == set()


def test_rejected_run_of_a_schedule(broker):
    broker.client.set_queue("default", max_length=0)
    broker.client.set_cron_spec(CronSpec("hourly", "@hourly", remind.spec()))
    broker.advance(3700)
    assert diagnose(broker) == {"queue full!", "schedule"}


def test_future_work_is_not_reported_while_all_workers_are_stopped():
    with memory_broker() as broker:
        assert "worker" not in broker.client.explain(submit(broker, delay=DAY).id).why
        assert diagnose(broker) == set()


def test_backoff_may_share_a_key_that_is_held_only_while_pending(broker):
    task = submit(broker, unique=Unique("k", during="pending"), queue="q", retry=Retry(backoff_base=60))
    other = App()

    @other.task(name="remind", queue="q")
    def resubmit_and_fail() -> None:
        submit(broker, unique=Unique("k", during="pending"), queue="q", delay=DAY)
        raise OSError

    broker.worker(other, queues=["q"])
    broker.advance(1)
    assert len(broker.client.list(state="scheduled").tasks) == 2
    assert "unique" not in broker.client.explain(task.id).why
    assert diagnose(broker) == {"declarations"}  # The two apps declare different queues for the type.


@pytest.mark.parametrize(("patterns", "kinds"), [(("default",), []), (("default", "secret"), ["unserved_task"])])
def test_notes_omit_hidden_queues(broker, patterns, kinds):
    submit(broker, "ship", queue="secret", delay=DAY)
    replica = leader_of(broker).replica
    notes = scan_work_notes(replica.machine, replica.txn, QueueScope(patterns), replica.machine.time_ms)
    assert [note["kind"] for note in notes if note] == kinds


def test_custom_codec_hides_the_argument_error(broker):
    class Codec(JsonCodec): ...

    other = App(codec=Codec())
    other.task(name="private")(remind.function)
    broker.worker(other)
    task = submit(broker, "private", b'{"secret": 1}')
    broker.advance(10)
    assert "secret" not in broker.client.explain(task.id).why
    assert diagnose(broker) == {"bad arguments"}


def test_waiting_caller_learns_of_a_wrong_argument(broker, caplog):
    broker._simulated_client.driver._core.notices = Notices()
    with pytest.raises(WaitTimeout):
        broker.client.wait(submit(broker, payload=b'{"bookingId": 1}').id, timeout=10)
    assert "bookingId" in caplog.text


@pytest.mark.parametrize(("days", "state", "warnings"), [(29, "completed", 0), (31, "scheduled", 1)])
def test_inline_reports_a_task_that_it_does_not_reach(caplog, days, state, warnings):
    with inline(app) as broker:
        task = remind.options(not_before=broker.now + timedelta(days=days))
        assert [task.submit().status().state for _ in range(2)] == [state, state]
    assert [record.msg for record in caplog.records] == [OUT_OF_REACH_MESSAGE] * warnings


def test_submit_command_reports_an_early_expiry_once(broker, caplog):
    options = "--not-before", "2099-01-01T00:00:00Z", "--expires-in", "1h"
    assert "--expires-in" in run(nullcontext(broker.client), "submit", "-t", "remind", *options).stderr
    assert not caplog.records


def test_submit_command_stops_reading_an_endless_payload(broker, monkeypatch):
    monkeypatch.setattr(payload_option, "READ_BYTES_MAX", 1_000)
    result = run(nullcontext(broker.client), "submit", "-t", "remind", "--payload", "@/dev/zero")
    assert result.exit_code
    assert "10 MiB" in result.stderr


def test_submit_command_recommends_a_queue_unless_it_has_one(broker):
    assert "pass --queue" in run(nullcontext(broker.client), "submit", "-t", "old").stderr
    assert "pass --queue" not in run(nullcontext(broker.client), "submit", "-t", "old", "--queue", "a").stderr
