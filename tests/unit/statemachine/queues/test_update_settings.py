"""The QUEUE_SET command and its effect on other commands.

The scripts tests/simulation/statemachine/scripts/queue_*.txt cover the rules.
"""

from typing import Any

import cbor2
import pytest

from tests.support.explanations import explain as explain_state
from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq import limits
from tq.errors import Conflict, InvalidRequest, Unsupported
from tq.model.enums import EventKind, SubmitOutcome
from tq.model.task_spec import Retry, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.apply import StateMachine
from tq.statemachine.blockers.workers import Workers
from tq.statemachine.commands import Timer
from tq.statemachine.replay_only import QUEUE_EXPIRY_FORMAT
from tq.statemachine.results import NO_TASK, NO_TYPE
from tq.statemachine.settings import Settings
from tq.statemachine.views import queries
from tq.store import keys
from tq.store.tables import Table

DAY_MS = limits.DAY_MS


def command(d: Driver, queue: str = "mail", by: str = "ana", **changes: Any) -> c.QueueSet:
    return c.QueueSet(d.new_operation_id(), queue, by, [[name, value] for name, value in changes.items()])


def set_queue(d: Driver, queue: str = "mail", **changes: Any) -> Any:
    return d.execute(command(d, queue, **changes))


def row(d: Driver, queue: str = "mail") -> dict[str, Any] | None:
    return next((row for row in d.queues() if row["name"] == queue), None)


# ---- the command ----------------------------------------------------------------------------------------


def test_empty_queue_can_be_configured_and_reset() -> None:
    d = Driver()
    assert set_queue(d, max_length=None)["max_length"] is None
    assert d.machine.queue_number("mail") is None, "nothing was said: not even the name is kept"
    assert set_queue(d, max_length=5)["max_length"] == 5
    view = row(d)
    assert view is not None
    assert (view["settings"]["max_length"], view["pending"]) == (5, {"low": 0, "normal": 0, "high": 0})
    set_queue(d, max_length=None)
    assert row(d) is None


def test_a_queue_is_listed_while_it_has_tasks_or_settings() -> None:
    d = Driver()
    d.open_session(queues=("mail",))
    d.submit(1, queue="mail")
    d.claim()
    assert row(d) is not None
    d.execute(c.SessionClose(SESSION))
    d.execute(c.Cancel([id_of(1)], 0))
    assert row(d) is not None, "an ended task is kept"
    d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))
    assert row(d) is None


def test_settings_operation_is_idempotent() -> None:
    d = Driver()
    first = command(d, max_length=5)
    response = d.execute(first)
    set_queue(d, max_length=6)
    assert d.execute(first) == response
    assert row(d)["settings"]["max_length"] == 6  # type: ignore[index]
    assert isinstance(d.execute(c.Retry(first.operation, [])), Conflict)
    d.now_ms += d.machine.settings.tombstone_keep_ms
    d.advance(Timer.OPERATION)
    assert d.execute(first)["max_length"] == 5, "forgotten with its window"


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"colour": 1}, Unsupported),
        ({"max_length": -1}, InvalidRequest),
        ({"paused": True, "max_length": ""}, InvalidRequest),
    ],
)
def test_rejected_settings_change_nothing(changes: dict[str, Any], error: type[Exception]) -> None:
    d = Driver()
    set_queue(d, max_length=5)
    digest = d.digest()
    assert isinstance(set_queue(d, **changes), error)
    assert d.digest() == digest


@pytest.mark.parametrize(
    ("queue", "by"), [("", "ana"), (" mail", "ana"), ("m" * 129, "ana"), ("mail", ""), ("mail", "a\nb")]
)
def test_queue_names_are_validated(queue: str, by: str) -> None:
    d = Driver()
    response = d.execute(command(d, queue, by, max_length=5))
    assert isinstance(response, InvalidRequest)
    assert response.detail["field"] in ("queue", "by")


def test_queue_name_count_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "NAMES_MAX", 1)
    d = Driver()
    assert set_queue(d, max_length=5)["max_length"] == 5
    assert isinstance(set_queue(d, "other", max_length=5), InvalidRequest)
    assert set_queue(d, max_length=6)["max_length"] == 6


def test_settings_events_name_the_actor() -> None:
    d = Driver()
    applied = d.apply(
        command(d, paused=True, reason="deploy", max_length=5),
        command(d, max_length=5),
        command(d, by="ben", paused=False),
    ).events
    queue = d.machine.queue_number("mail")
    assert list(applied) == [
        (EventKind.QUEUE_PAUSED, NO_TASK, queue, NO_TYPE, 0, ["ana", "deploy"]),
        (EventKind.QUEUE_SET, NO_TASK, queue, NO_TYPE, 0, ["ana", {"max_length": 5}]),
        (EventKind.QUEUE_RESUMED, NO_TASK, queue, NO_TYPE, 0, ["ben"]),
    ]
    assert d.machine.type_name(NO_TYPE) == ""


# ---- paused -------------------------------------------------------------------------------------------


def test_leader_is_notified_only_of_claimable_tasks() -> None:
    d = Driver()
    d.open_session(types=("x", "y"), queues=("mail", "default"))
    plain = [encode(Spec(id_of(n), "xy"[n % 2], b"", "mail")) for n in range(5)]
    assert d.apply(command(d, paused=True), c.Submit(plain)).ready == {}
    assert d.submit(9, type="x") == [0]
    assert not d.machine.has_ready(["mail"], ["x", "y"])
    assert d.machine.has_ready(["mail", "default"], ["x"])
    assert [id for id, _ in d.claim(9)] == [id_of(9)]
    more = c.Submit([encode(Spec(id_of(5), "y", b"", "mail"))])
    ready = d.apply(command(d, paused=False), more).ready
    assert {d.machine.type_name(type_): n for (_, type_), n in ready.items()} == {"x": 3, "y": 3}
    assert d.machine.has_ready(["mail"], ["x"])
    ready = d.apply(
        c.Submit([encode(Spec(id_of(6), "y", b"", "mail"))]), command(d, paused=True), command(d, paused=False)
    ).ready
    assert {d.machine.type_name(type_): n for (_, type_), n in ready.items()} == {"x": 3, "y": 4}
    assert len(d.claim(9)) == 7


def test_resuming_a_queue_wakes_claims_in_the_same_order_on_every_node() -> None:
    """One node applied every entry, and the other loaded the state from its store."""
    old, new = Driver(), Driver()
    for d in (old, new):
        d.open_session(types=("x", "y", "z"), queues=("mail",))
        for n, type_ in enumerate("zyx"):
            d.submit(n, type=type_, queue="mail")
        d.claim(2)
        for n, type_ in enumerate("yz", 5):
            d.submit(n, type=type_, queue="mail")
        set_queue(d, paused=True)
    new.restart()
    responses = [d.apply(command(d, paused=False)) for d in (old, new)]
    assert repr(responses[0]) == repr(responses[1])
    assert len(responses[0].ready) == 3


def test_claim_order_skips_paused_queue() -> None:
    d = Driver()
    d.open_session(queues=("a", "b", "c"))
    for n, queue in enumerate("cba"):
        d.submit(n, queue=queue)
    set_queue(d, "b", paused=True)
    assert [id for id, _ in d.claim(9)] == [id_of(2), id_of(0)]


def test_timers_fire_in_paused_queue() -> None:
    d = Driver()
    d.open_session(queues=("mail",))
    d.submit(1, queue="mail", expires_in_ms=5)
    d.submit(2, queue="mail", delay_ms=5)
    set_queue(d, paused=True)
    d.now_ms += 5
    d.advance(Timer.EXPIRES)
    d.advance(Timer.DUE)
    assert (d.state(1), d.state(2)) == ("expired", "pending")


# ---- full ---------------------------------------------------------------------------------------------


def test_queue_full_error_has_length_and_retry_time() -> None:
    d = Driver()
    set_queue(d, max_length=2)
    assert d.submit(1, 2, queue="mail") == [0, 0]
    ((outcome, state, id, error),) = d.submit(3, queue="mail")
    assert (outcome, state, id) == (SubmitOutcome.QUEUE_FULL, None, None)
    assert error[0] == "QUEUE_FULL"
    assert error[2:4] == [True, limits.QUEUE_FULL_RETRY_AFTER_MS]
    assert error[6] == {"queue": "mail", "length": 2, "max_length": 2}


def test_batch_exceeding_length_uses_general_path() -> None:
    d = Driver()
    set_queue(d, max_length=5)
    specs = [encode(Spec(id_of(n), "echo", b"", ["default", "mail"][n % 2])) for n in range(12)]
    response = d.execute(c.Submit(specs[:10]))
    assert response == [0] * 10
    response = d.execute(c.Submit(specs))
    assert [item if item == 0 else item[0] for item in response] == [1] * 10 + [0, SubmitOutcome.QUEUE_FULL]


def test_rejected_atomic_batch_writes_nothing() -> None:
    d = Driver()
    set_queue(d, max_length=1)
    digest = d.digest()
    response = d.submit(1, 2, queue="mail", atomic=True)
    assert [item[0] for item in response] == [SubmitOutcome.NOT_DONE, SubmitOutcome.QUEUE_FULL]
    assert d.digest() == digest
    assert d.submit(1, queue="mail", atomic=True) == [0]


def test_queue_length_counts_retrying_but_not_running_tasks() -> None:
    d = Driver()
    d.open_session(queues=("mail",))
    set_queue(d, max_length=1)
    d.submit(1, queue="mail")
    ((id, fence),) = d.claim()
    assert d.submit(2, queue="mail") == [0]
    d.fail(id, fence)
    assert d.state(1) == "scheduled"
    assert d.submit(3, queue="mail")[0][0] == SubmitOutcome.QUEUE_FULL
    d.execute(c.Cancel([id_of(1), id_of(2)], 0))
    assert d.submit(3, queue="mail") == [0]


# ---- defaults ------------------------------------------------------------------------------------------


def test_explicit_builtin_value_overrides_queue_default() -> None:
    d = Driver()
    d.open_session(queues=("mail",))
    set_queue(d, retry=[1, 0, 1_000, 0, 0], result_ttl_ms=5)
    spec_fields = [id_of(1), "echo", b"", "mail", 150, {7: list(Retry()), 12: limits.RESULT_TTL_MS_DEFAULT}]
    assert d.execute(c.Submit([cbor2.dumps(spec_fields), encode(Spec(id_of(2), "echo", b"", "mail"))])) == [0, 0]
    assert (d.view(1)["attempts_max"], d.view(2)["attempts_max"]) == (5, 1)
    for id, fence in d.claim(2):
        d.complete(id, fence)
    d.now_ms += 5
    assert d.advance(Timer.RESULT_TTL) == 1
    assert (d.view(1)["result"], d.view(2)["result"]) == (b"r", None)


def test_tombstone_hashes_submitted_spec() -> None:
    d = Driver()
    set_queue(d, expires_in_ms=5)
    d.submit(1, queue="mail")
    d.execute(c.Cancel([id_of(1)], 0))
    d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))
    set_queue(d, expires_in_ms=6)
    assert d.submit(1, queue="mail")[0][0] == SubmitOutcome.DUPLICATE
    assert d.submit(1, queue="mail", expires_in_ms=5)[0][0] == SubmitOutcome.CONFLICT


def test_queue_defaults_persist_across_states() -> None:
    """The task header ends with the unique key, the queue defaults, the session and the worker, in this order."""
    d = Driver()
    d.open_session(queues=("mail",))
    set_queue(d, timeout_ms=50, retry=[9, 7, 1_000, 7, 0])
    d.submit(1, queue="mail", unique=("k", 1))
    for wait_ms in (7, 7):
        ((id, fence),) = d.claim()
        assert d.view(1)["worker"] == "worker"
        d.fail(id, fence)
        assert d.view(1)["due_ms"] == d.now_ms + wait_ms
        d.now_ms += wait_ms
        d.restart()
        assert d.advance(Timer.DUE) == 1
    ((id, fence),) = d.claim()
    d.now_ms += 50
    assert d.advance(Timer.TIMEOUT) == 1
    assert d.view(1)["state"] == "scheduled"


# ---- retention -----------------------------------------------------------------------------------------


def finish_tasks(d: Driver, *ns: int, queue: str) -> None:
    d.submit(*ns, queue=queue)
    d.execute(c.Cancel([id_of(n) for n in ns], 0))


def test_queue_retention_does_not_block_global_retention() -> None:
    """The scan passes tasks with a longer retention only once."""
    d = Driver()
    set_queue(d, finished_keep_ms=9 * DAY_MS)
    finish_tasks(d, *range(10), queue="mail")
    d.now_ms += 1
    finish_tasks(d, 10, queue="default")
    d.now_ms += DAY_MS
    assert queries.next_due_ms(d.txn, Timer.RETENTION, d.settings) <= d.now_ms  # type: ignore[operator]
    assert d.advance(Timer.RETENTION, limit=6) == 6
    assert d.state(10) == "cancelled"
    assert d.advance(Timer.RETENTION) == 5
    assert queries.next_due_ms(d.txn, Timer.RETENTION, d.settings) is None
    assert queries.get_task(d.txn, id_of(0), 0)["state"] == "cancelled"
    d.restart()
    assert d.advance(Timer.RETENTION) == 0
    assert queries.next_due_ms(d.txn, Timer.KEPT, d.settings) == d.now_ms - DAY_MS - 1 + 9 * DAY_MS
    d.now_ms += 9 * DAY_MS
    assert d.advance(Timer.KEPT) == 10
    assert d.txn.count(Table.TASKS) == 0


def test_queue_retention_is_exempt_from_count_limit() -> None:
    d = Driver(Settings(finished_keep_tasks=2))
    set_queue(d, finished_keep_ms=9 * DAY_MS)
    finish_tasks(d, *range(5), queue="mail")
    finish_tasks(d, 5, 6, queue="default")
    d.now_ms += 1
    assert d.advance(Timer.RETENTION) == 0
    finish_tasks(d, 7, queue="default")
    d.now_ms += 1
    d.advance(Timer.RETENTION)
    assert d.txn.count(Table.TASKS) == 7


def test_retention_does_not_skip_within_current_millisecond() -> None:
    """A task that finishes later in that millisecond may have a lower ID, which would sort before the scan position."""
    d = Driver(Settings(finished_keep_tasks=0))
    set_queue(d, finished_keep_ms=DAY_MS)
    finish_tasks(d, 5, queue="mail")
    finish_tasks(d, 6, queue="default")
    assert d.advance(Timer.RETENTION) == 0
    finish_tasks(d, 1, queue="default")
    d.now_ms += 1
    assert d.advance(Timer.RETENTION) == 3
    assert [id for id, _ in d.txn.scan(Table.TASKS, b"\x00", None, 9)] == [id_of(5)]


# ---- explained -----------------------------------------------------------------------------------------


def explain(d: Driver, n: int) -> tuple[str, dict[str, Any]]:
    return explain_state(d.txn, id_of(n), d.now_ms, Workers(d.txn))


def test_explain_reports_pause() -> None:
    d = Driver()
    d.open_session(queues=("mail",))
    set_queue(d, paused=True, reason="deploy of v2")
    d.submit(1, queue="mail")
    d.submit(2, queue="mail", delay_ms=300_000)
    d.now_ms += 150_000
    sentence, facts = explain(d, 1)
    pause = sentence.removeprefix("pending: ")
    assert all(part in pause for part in ("'mail'", "paused by ana", "2 min 30 s", "deploy of v2"))
    assert facts["paused"] == {"by": "ana", "since_ms": d.now_ms - 150_000, "reason": "deploy of v2"}
    assert (facts["ahead"], facts["has_worker"]) == (0, True)
    sentence, _ = explain(d, 2)
    assert sentence.endswith(f"due in 2 min 30 s; {pause}")
    set_queue(d, paused=False)
    assert "paused" not in explain(d, 1)[0]


def test_explain_reports_full_queue() -> None:
    d = Driver()
    set_queue(d, max_length=2)
    d.submit(1, 2, queue="mail")
    sentence, facts = explain(d, 1)
    assert "'mail' is full" in sentence
    assert (facts["queue_length"], facts["queue_max_length"]) == (2, 2)


def test_settings_are_part_of_the_state() -> None:
    d = Driver()
    digest = d.digest()
    number = set_queue(d, max_length=5) and d.machine.queue_number("mail")
    assert number is not None
    assert d.txn.get(Table.META, keys.QUEUE_SETTINGS + keys.U32.pack(number)) is not None
    assert d.digest() != digest
    assert StateMachine(d.txn).queue_settings.get(number).max_length == 5


@pytest.mark.parametrize("option", ["delay_ms", "not_before_ms"])
@pytest.mark.parametrize(
    ("format_", "wait_ms", "own_ms", "expected_ms"),
    [
        (QUEUE_EXPIRY_FORMAT, 7000, None, 12_000),
        (QUEUE_EXPIRY_FORMAT, 5000, None, 10_000),
        (QUEUE_EXPIRY_FORMAT, 3000, None, 5000),
        (QUEUE_EXPIRY_FORMAT, 7000, 6000, 6000),
        (QUEUE_EXPIRY_FORMAT - 1, 7000, None, 5000),
    ],
)
def test_default_expiry_outlasts_the_submitted_delay(option, format_, wait_ms, own_ms, expected_ms):
    d = Driver(Settings(), format_)
    set_queue(d, expires_in_ms=5000)
    d.submit(1, queue="mail", expires_in_ms=own_ms, **{option: wait_ms + d.now_ms * (option == "not_before_ms")})
    assert d.view(1)["expires_ms"] - d.view(1)["created_ms"] == expected_ms
