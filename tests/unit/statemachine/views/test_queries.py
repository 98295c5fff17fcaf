"""Read-only queries: task views, list pages, explanations and counts."""

from typing import Any

import pytest

from tests.support.explanations import explain
from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq.errors import NotFound
from tq.model.enums import PART_HISTORY, PART_PAYLOAD, PART_RESULT, Outcome, State
from tq.model.task_spec import Retry, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.blockers.workers import Workers
from tq.statemachine.commands import Timer
from tq.statemachine.settings import Settings
from tq.statemachine.views import queries
from tq.store.txn import ReadTxn


def driver_with_all_states() -> Driver:
    """Create tasks 0 to 8: pending with high and low priority, scheduled, running, completed, cancelled, expired, dead,
    and in another queue.
    """
    d = Driver()
    d.open_session(queues=("default", "other"))
    for n in (3, 4, 7):
        d.submit(n)
    running, completed, dead = d.claim(3)
    assert running[0] == id_of(3)
    d.now_ms += 10
    d.complete(*completed)
    d.fail(*dead, permanent=True)
    d.submit(5)
    d.execute(c.Cancel([id_of(5)], 0))
    d.submit(6, expires_in_ms=1)
    d.now_ms += 1
    d.advance(Timer.EXPIRES)
    d.submit(0, priority=200)
    d.submit(1, priority=0, tags=("t",))
    d.submit(2, delay_ms=1_000)
    d.submit(8, queue="other")
    return d


# ---- one task ---------------------------------------------------------------------------------------


def test_task_view_has_all_fields_and_requested_parts() -> None:
    d = driver_with_all_states()
    for n in range(9):
        assert set(d.view(n, 7)) == set(queries.TASK_FIELDS)
    bare = set(d.view(4, 0))
    assert set(d.view(4, PART_PAYLOAD)) - bare == {"payload"}
    assert set(d.view(4, PART_RESULT)) - bare == {"result", "result_content_type", "error"}
    assert set(d.view(4, PART_HISTORY)) - bare == {"error", "history", "history_dropped"}
    with pytest.raises(NotFound):
        d.view(99)


def test_task_view_shows_submitted_options() -> None:
    d = Driver()
    sent: dict[str, Any] = {
        "payload": b"p",
        "content_type": "text/plain",
        "tags": ("a", "b"),
        "headers": (("h", "v"),),
        "timeout_ms": 5,
        "expires_in_ms": 6,
        "deadline_ms": 7,
        "priority": 3,
        "queue": "q",
    }
    d.submit(1, **sent)
    view = d.view(1)
    assert {
        name: view[name] for name in ("payload", "content_type", "tags", "headers", "timeout_ms", "priority", "queue")
    } == {
        "payload": b"p",
        "content_type": "text/plain",
        "tags": ["a", "b"],
        "headers": {"h": "v"},
        "timeout_ms": 5,
        "priority": 3,
        "queue": "q",
    }
    assert (view["expires_ms"], view["deadline_ms"]) == (d.now_ms + 6, d.now_ms + 7)


def test_id_is_read_from_spec() -> None:
    assert queries.id_of_spec(encode(Spec(id_of(3), "t", b"p"))) == id_of(3)


# ---- explanations -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("n", "fragment"),
    [
        (0, "next task of type 'echo' in queue 'default'"),
        (1, "behind 1 task of type 'echo' in queue 'default'"),
        (2, "due in 1 s"),
        (3, "running on worker for 11 ms (attempt 1 of 20)"),
        (4, "completed by worker in attempt 1"),
        (5, "before it started"),
        (6, "`expires_in`"),
        (7, "not be retried; last error: E: m"),
        (8, "next task of type 'echo' in queue 'other'"),
    ],
)
def test_explanations(n: int, fragment: str) -> None:
    d = driver_with_all_states()
    sentence, facts = explain(d.txn, id_of(n), d.now_ms, Workers(d.txn))
    assert fragment in sentence
    assert facts["id"] == id_of(n)


def test_explain_describes_failed_snoozed_and_cancelling_tasks() -> None:
    d = Driver()
    d.open_session()
    d.submit(1, 2, 3)
    one, two, _three = d.claim(3)
    d.fail(*one)
    d.report(*two, Outcome.SNOOZE, 500)
    d.execute(c.Cancel([id_of(3)], 2_500))
    text = [explain(d.txn, id_of(n), d.now_ms, None)[0] for n in (1, 2, 3)]
    assert "attempt 1 of 20 failed" in text[0]
    assert all(part in text[1] for part in ("snoozed", "due in 500 ms"))
    assert all(part in text[2] for part in ("grace period", "2.5 s"))
    d.execute(c.Cancel([id_of(2)], 10))
    assert "before it started" not in explain(d.txn, id_of(2), d.now_ms, None)[0]


def test_explain_reports_progress_of_finished_tasks() -> None:
    d = Driver()
    d.open_session()
    once = Retry(attempts_max=1)
    d.submit(1, deadline_ms=50, queue="nobody")
    d.submit(2, 3, 4, deadline_ms=50)
    d.submit(5, retry=once)
    d.submit(6)
    _two, three, _four, five, _six = d.claim(5)
    d.fail(*three)
    d.execute(c.Cancel([id_of(6)], 10))
    d.fail(*five)
    d.now_ms += 60
    d.advance(Timer.DEADLINE)
    d.advance(Timer.GRACE)
    assert {n: explain(d.txn, id_of(n), d.now_ms, None)[0] for n in (1, 2, 3, 4, 5, 6)} == {
        1: "dead: its deadline passed before it started",
        2: "dead: its deadline passed while attempt 1 of 20 was running on worker",
        3: "dead: its deadline passed after 1 of 20 attempts; last error: E: m",
        4: "dead: its deadline passed while attempt 1 of 20 was running on worker",
        5: "dead: its only attempt failed; last error: E: m",
        6: "cancelled while attempt 1 of 20 was running on worker",
    }
    assert d.execute(c.Retry(d.new_operation_id(), [id_of(6)]))
    d.now_ms += 1
    d.execute(c.Cancel([id_of(6)], 10))
    assert explain(d.txn, id_of(6), d.now_ms, None)[0] == "cancelled before it started"


@pytest.mark.parametrize(
    ("ms", "text"),
    [
        (0, "0 ms"),
        (999, "999 ms"),
        (1_000, "1 s"),
        (1_500, "1.5 s"),
        (9_900, "9.9 s"),
        (38_100, "38 s"),
        (60_000, "1 min"),
        (150_000, "2 min 30 s"),
        (3_600_000, "1 h"),
        (3_661_000, "1 h 1 min"),
        (86_400_000, "1 d"),
        (97_200_000, "1 d 3 h"),
    ],
)
def test_durations_are_readable(ms: int, text: str) -> None:
    d = Driver()
    d.submit(1, delay_ms=ms or 1)
    d.now_ms += 0 if ms else 1
    sentence = explain(d.txn, id_of(1), d.now_ms, None)[0]
    assert sentence.endswith(f"; due in {text}" if ms else "; due now")


def test_queue_position_counts_all_tasks_ahead() -> None:
    d = Driver()
    d.submit(*range(4))
    assert [explain(d.txn, id_of(n), d.now_ms, None)[1]["ahead"] for n in range(4)] == [0, 1, 2, 3]


def test_explain_rejects_unknown_task() -> None:
    with pytest.raises(NotFound):
        explain(Driver().txn, id_of(1), 0, None)


# ---- numbers ----------------------------------------------------------------------------------------


def test_counts_and_queues() -> None:
    d = driver_with_all_states()
    d.now_ms += 700  # Time passes without a log entry.
    assert queries.count_tasks(d.txn) == {
        "waiting": 0,
        "scheduled": 1,
        "pending": 3,
        "running": 1,
        "completed": 1,
        "cancelled": 1,
        "expired": 1,
        "skipped": 0,
        "dead": 1,
    }
    default, other = d.queues()
    assert (default["name"], default["pending"], default["running"]) == (
        "default",
        {"low": 1, "normal": 0, "high": 1},
        1,
    )
    assert (other["name"], other["pending"], other["dead"]) == ("other", {"low": 0, "normal": 1, "high": 0}, 0)
    assert default["oldest_ready_age_ms"] == 700
    assert set(default) == {
        "name",
        "settings",
        "oldest_ready_ms",
        "oldest_ready_age_ms",
        "ready_types",
        "asleep",
        "diverged",
        *(state.name.lower() for state in State),
    }


def test_oldest_ready_age_ignores_priority_and_resets_on_release() -> None:
    d = Driver()
    d.open_session()
    d.submit(1, priority=0)
    d.now_ms += 50
    d.submit(2, priority=255)
    since = d.now_ms - 50
    assert d.queues()[0]["oldest_ready_ms"] == since
    d.submit(3, priority=100, type="other")
    assert d.queues()[0]["oldest_ready_ms"] == since
    d.execute(c.Cancel([id_of(3)], 0))
    grants = d.claim(2)
    d.now_ms += 10
    assert d.queues()[0]["oldest_ready_ms"] is None
    d.report(*grants[1], Outcome.RELEASE)
    assert d.queues()[0]["oldest_ready_ms"] == d.now_ms


class CountingTxn:
    """A transaction wrapper that counts reads."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self.reads = 0

    def __getattr__(self, name: str) -> Any:
        self.reads += 1
        return getattr(self._txn, name)


def test_queue_page_work_is_bounded() -> None:
    """The test covers many queues, and one queue with many types and priorities."""
    d = Driver()
    for start in range(0, 2_000, 1_000):
        specs = [Spec(id_of(n), "t", b"", f"queue-{n}") for n in range(start, start + 1_000)]
        d.execute(c.Submit(list(map(encode, specs))))
    d.execute(c.Submit([encode(Spec(id_of(n), f"t{n}", b"", "wide", n % 256)) for n in range(2_000, 3_000)]))
    txn: Any = CountingTxn(d.txn)
    pages, reads_max = [], 0
    for page in queries.queue_pages(txn, d.now_ms):
        pages.append(page)
        reads_max = max(reads_max, txn.reads)
        txn.reads = 0
    assert reads_max <= 3 * queries.PAGE_READS
    assert [] in pages, "the wide one takes more than a page"
    rows = [row for page in pages for _number, row in page]
    assert sorted(rows, key=lambda row: row["name"]) == d.queues()
    assert len(rows) == 2_001


def test_entries_may_be_applied_between_two_pages_of_queues() -> None:
    d = Driver()
    d.execute(c.Submit([encode(Spec(id_of(n), f"t{n}", b"", f"queue-{n // 500}")) for n in range(1_000)]))
    pages = queries.queue_pages(d.txn, d.now_ms)
    next(pages)
    d.execute(c.Cancel([id_of(n) for n in range(1_000)], 0))
    d.submit(1_000, queue="late")
    rest = [row["name"] for page in pages for _number, row in page]
    assert "late" in rest
    assert len(rest) == len(set(rest))


def test_workers_are_read_only_for_pending_tasks() -> None:
    d = driver_with_all_states()
    txn: Any = CountingTxn(d.txn)
    ended = Workers(txn)
    assert explain(d.txn, id_of(4), d.now_ms, ended)[0].startswith("completed")
    assert txn.reads == 0


def test_machine_counts_tasks_by_state() -> None:
    d = driver_with_all_states()
    assert d.machine.task_counts == queries.count_tasks(d.txn)
    d.restart()
    assert d.machine.task_counts == queries.count_tasks(d.txn)


def test_the_next_timer_of_each_kind() -> None:
    d = Driver(Settings(finished_keep_ms=1_000, finished_keep_tasks=1, dead_keep_ms=500))
    d.open_session()

    def due(kind: Timer) -> int | None:
        return queries.next_due_ms(d.txn, kind, d.settings)

    assert [due(kind) for kind in Timer] == [None] * len(Timer)
    start = d.now_ms
    d.submit(1, delay_ms=7)
    d.submit(2, delay_ms=5)
    d.submit(3, timeout_ms=20, deadline_ms=30)
    d.claim()
    d.execute(c.Cancel([id_of(3)], 9))
    assert [due(Timer.DUE), due(Timer.TIMEOUT), due(Timer.DEADLINE), due(Timer.GRACE)] == [
        start + n for n in (5, 20, 30, 9)
    ]
    d.execute(c.Cancel([id_of(1)], 0))
    assert due(Timer.RETENTION) == start + 1_000
    d.execute(c.Cancel([id_of(2)], 0))
    assert due(Timer.RETENTION) == start, "more finished tasks than are kept"
    d.execute(c.Purge(d.new_operation_id(), [id_of(1)]))
    assert due(Timer.RETENTION) == start + 1_000
    d.make_dead(4)
    assert due(Timer.RETENTION) == start + 500


# ---- for a new leader -------------------------------------------------------------------------------


def test_sessions_and_leases() -> None:
    d = Driver()
    d.open_session()
    d.open_session(b"another".ljust(16), types=("x",), queues=("q", "r"))
    assert list(queries.iter_sessions(d.txn)) == [
        (b"another".ljust(16), ("worker", ["x"], ["q", "r"], None)),
        (SESSION, ("worker", ["echo"], ["default"], None)),
    ]
    assert queries.last_seq(d.txn, SESSION) == -1
    d.submit(1, 2)
    (_, one), (_, two) = d.claim(2)
    assert queries.last_seq(d.txn, SESSION) == d.index - 1
    d.execute(c.Cancel([id_of(2)], 100))
    d.now_ms += 30
    d.apply()
    assert list(queries.iter_leases(d.txn)) == [(SESSION, id_of(1), one, None), (SESSION, id_of(2), two, 70)]
    assert queries.session_record(d.txn, SESSION) == ("worker", ["echo"], ["default"], None)
    assert queries.session_record(d.txn, b"none".ljust(16)) is None
