"""REPORT: fencing tokens decide which outcomes apply, and the bulk and general paths produce the same state."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq import limits
from tq.errors import InvalidRequest, PayloadTooLarge
from tq.model.enums import EventKind, Outcome, ReportOutcome
from tq.model.task_spec import Retry
from tq.statemachine import commands as c
from tq.statemachine.attempts import report as report_module
from tq.statemachine.attempts.history import STALE_ROWS_MAX
from tq.statemachine.settings import Settings
from tq.statemachine.tasks import task as task_module
from tq.store.tables import Table

STALE = int(ReportOutcome.STALE)
fields = st.sampled_from(
    [{}, {}, {"timeout_ms": 50}, {"deadline_ms": 50}, {"unique": ("u", 1)}, {"result_ttl_ms": 5}, {"tags": ("t",)}]
)


@settings(max_examples=50)
@given(st.lists(fields, min_size=1, max_size=8), st.lists(st.integers(-2, 9), min_size=1, max_size=10))
def test_bulk_and_general_paths_agree(tasks: list[dict[str, Any]], named: list[int]) -> None:
    """The reports include unknown IDs, wrong fencing tokens and duplicate items."""
    bulk, general = Driver(), Driver()
    responses = []
    for d in (bulk, general):
        d.open_session()
        for n, extra in enumerate(tasks):
            d.submit(n, **(extra if "unique" not in extra else {"unique": (f"u{n}", 1)}))
        fences = dict(d.claim(10))
        items = [
            [id_of(abs(n)), fences.get(id_of(abs(n)), 3) + (n < 0), int(Outcome.COMPLETE), ["t", b"r%d" % n]]
            for n in named
        ]
        with pytest.MonkeyPatch.context() as patch:
            if d is general:
                patch.setattr(report_module, "RECORD_VERSION", -1)
            responses.append(d.apply(c.Report(SESSION, items, 5)))
    assert responses[0] == responses[1]
    assert bulk.digest() == general.digest()


@pytest.mark.parametrize("outcome", [(Outcome.COMPLETE, ["t", b""]), (Outcome.FAIL, [["E", "m", "t"], False, None])])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"retry": Retry(2), "idempotency_key": "k", "priority": 0},
        {"timeout_ms": None},
        {"deadline_ms": 900},
        {"expires_in_ms": 900},
        {"result_ttl_ms": 5},
        {"order_key": "o"},
    ],
)
def test_tasks_with_timeouts_agree_on_both_paths(
    options: dict[str, Any], outcome: tuple[Outcome, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def run() -> list[object]:
        d = Driver()
        d.open_session()
        d.submit(1, 2, timeout_ms=50)
        d.submit(3, **{"timeout_ms": 70, **options})
        d.now_ms += 10
        claimed, claimed_digest = d.apply(c.Claim(SESSION, 1, [], 3)), d.digest()
        first, _second, third = [[id, fence] for id, fence, _session in claimed.granted]
        d.now_ms += 10
        reported = d.apply(c.Report(SESSION, [[*first, Outcome.COMPLETE, ["t", b""]], [*third, *outcome]], 5))
        d.now_ms += 40
        d.advance(c.Timer.TIMEOUT)
        assert (d.state(1), d.state(2)) == ("completed", "scheduled")
        return [claimed, claimed_digest, reported, d.digest()]

    bulk = run()
    monkeypatch.setattr(task_module, "read_bulk_timeouts", lambda _headers: {})
    assert bulk == run()


def test_repeated_outcome_is_already_and_different_outcome_is_stale() -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    id, fence = d.claim()[0]
    assert d.complete(id, fence) == ReportOutcome.APPLIED
    assert d.complete(id, fence) == ReportOutcome.ALREADY
    before = d.digest()
    assert d.complete(id, fence, b"other bytes") == [STALE, 4]
    assert d.report(id, fence, Outcome.COMPLETE, ["other/type", b"r"]) == [STALE, 4]
    assert d.digest() == before, "as it always was"
    assert d.view(1)["result"] == b"r"
    assert d.fail(id, fence) == [STALE, 4]


@pytest.mark.parametrize(
    ("outcome", "body"),
    [
        (Outcome.FAIL, [["E", "m", "t"], False, 0]),
        (Outcome.RELEASE, None),
        (Outcome.SNOOZE, 0),
        (Outcome.CANCELLED, None),
    ],
)
def test_past_attempt_is_identified_by_fence(outcome: Outcome, body: Any) -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    id, fence = d.claim()[0]
    assert d.report(id, fence, outcome, body) == ReportOutcome.APPLIED
    d.advance(c.Timer.DUE)
    second_grants = d.claim()
    assert d.report(id, fence, outcome, body) == ReportOutcome.ALREADY
    assert d.complete(id, fence) == [STALE, 3]
    assert d.complete(*second_grants[0]) == ReportOutcome.APPLIED


E = ["E", "m", "t"]


@pytest.mark.parametrize(
    ("outcome", "body", "others"),
    [
        (
            Outcome.FAIL,
            [E, False, 60_000],
            [[["E", "b", "t"], False, 60_000], [E, True, 60_000], [E, False, None], [E, False, 0]],
        ),
        (Outcome.FAIL, [E, False, None], [[E, False, 60_000], [E, True, None], [["F", "m", "t"], False, None]]),
        (Outcome.FAIL, [E, True, None], [[E, False, None], [E, False, 5]]),
        (Outcome.SNOOZE, 5_000, [4_999, 0]),
    ],
)
def test_different_outcome_of_same_kind_is_stale(outcome: Outcome, body: Any, others: list[Any]) -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    id, fence = d.claim()[0]
    assert d.report(id, fence, outcome, body) == ReportOutcome.APPLIED
    before = d.digest()
    for other in others:
        response = d.report(id, fence, outcome, other)
        assert isinstance(response, list), other
        assert response[0] == STALE
        assert d.report(id, fence, outcome, body) == ReportOutcome.ALREADY
    assert d.digest() == before


def test_unverifiable_repeat_counts_as_identical() -> None:
    """Later changes to the task must not cause a delayed duplicate report to be rejected."""
    d = Driver()
    d.open_session()
    d.submit(1, 2, 3, result_ttl_ms=5)
    (one, two, three) = d.claim(3)
    d.complete(*one)
    d.report(*two, Outcome.FAIL, [E, True, 7])
    d.report(*three, Outcome.SNOOZE, 50)
    d.now_ms += 100
    d.advance(c.Timer.RESULT_TTL)
    d.execute(c.Retry(d.new_operation_id(), [id_of(2)], 1_000))
    d.advance(c.Timer.DUE)
    assert d.complete(*one, b"r") == ReportOutcome.ALREADY
    assert d.report(*two, Outcome.FAIL, [E, True, 7]) == ReportOutcome.ALREADY
    assert d.report(*three, Outcome.SNOOZE, 50) == ReportOutcome.ALREADY


def test_repeat_lookup_does_not_affect_rest_of_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Release 0.1.0 did not perform this lookup, and its nodes must reach the same state."""
    d = Driver()
    d.open_session()
    d.make_dead(2)
    d.submit(1, payload=bytes(100), retry=Retry(3))
    id, fence = d.claim()[0]
    d.fail(id, fence)
    monkeypatch.setattr(limits, "ENTRY_READ_BYTES_MAX", 50)
    repeat = c.Report(SESSION, [[id, fence, int(Outcome.FAIL), [E, False, None]]], 1)
    assert d.apply(repeat, c.Purge(d.new_operation_id(), [id_of(2)])).responses == [
        [ReportOutcome.ALREADY],
        [[8, None]],
    ]


def test_expired_lease_is_valid_until_revoked() -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    id, fence = d.claim()[0]
    d.now_ms += 10 * limits.LEASE_MS_DEFAULT
    assert d.complete(id, fence) == ReportOutcome.APPLIED


def test_stale_outcomes_are_counted_without_evicting_history() -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    id, fence = d.claim()[0]
    d.execute(c.LeasesExpire([[id, fence]]))
    for _ in range(100):
        applied = d.apply(c.Report(SESSION, [[id, fence, 0, ["t", b""]]], 1))
        assert [kind for kind, *_ in applied.events] == [EventKind.STALE_REFUSED]
    view = d.view(1)
    assert view["stale"] == 100
    assert [(row["outcome"], row["times"]) for row in view["history"]] == [("crashed", 1), ("stale", 100)]
    assert view["history"][1]["worker"] == "worker"


def test_rejected_outcomes_do_not_evict_attempts() -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    id, fence = d.claim()[0]
    d.fail(id, fence)
    for n in range(3 * limits.HISTORY_ROWS_MAX):
        d.complete(id, fence)
        d.complete(id, n if n != fence else 0)
    view = d.view(1)
    assert [row["outcome"] for row in view["history"]] == ["failed"] + ["stale"] * STALE_ROWS_MAX
    assert view["history"][1]["times"] == 3 * limits.HISTORY_ROWS_MAX
    assert (view["stale"], view["history_dropped"]) == (6 * limits.HISTORY_ROWS_MAX, 0)


def test_acknowledged_cancel_is_not_a_release() -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    grant = d.claim()[0]
    d.execute(c.Cancel([id_of(1)], 5))
    events = d.apply(c.Report(SESSION, [[*grant, int(Outcome.CANCELLED), None]], 1)).events
    assert [kind for kind, *_ in events] == [EventKind.CANCELLED]


def test_unknown_id_is_stale_and_writes_nothing() -> None:
    d = Driver()
    before = d.digest()
    assert d.complete(id_of(1), 7) == [STALE, None]
    assert d.digest() == before


def test_malformed_item_rejects_the_batch() -> None:
    d = Driver()
    d.open_session()
    d.submit(1)
    id, fence = d.claim()[0]
    good = [id, fence, 0, ["t", b""]]
    before = d.digest()
    bad: list[Any] = [
        [id[:5], fence, 0, ["t", b""]],
        [id, "1", 0, ["t", b""]],
        [id, fence, 9, None],
        [id, fence, True, ["t", b""]],
        [id, fence, 0, None],
        [id, fence, 0, ["t", "text"]],
        [id, fence, 1, [["E", "m"], False, None]],
        [id, fence, 1, [["E", "m", "t"], 0, None]],
        [id, fence, 1, [["E", "m", "t"], False, -1]],
        [id, fence, 2, 0],
        [id, fence, 3, -1],
        [id, fence, 3, limits.DURATION_MS_MAX + 1],
    ]
    for item in bad:
        assert isinstance(d.execute(c.Report(SESSION, [good, item], 1)), InvalidRequest), item
    large = [id, fence, 0, ["t", bytes(limits.RESULT_BYTES_MAX + 1)]]
    assert isinstance(d.execute(c.Report(SESSION, [good, large], 1)), PayloadTooLarge)
    assert d.digest() == before


def test_snooze_over_the_limit_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SNOOZES_MAX", 2)
    d = Driver()
    d.open_session()
    d.submit(1)
    for n in range(3):
        d.report(*d.claim()[0], Outcome.SNOOZE, 0)
        d.now_ms += 20_000
        assert d.advance(c.Timer.DUE) == 1
        assert (d.view(1)["attempt"], d.view(1)["snoozes"]) == ((0, n + 1) if n < 2 else (1, 2))
    assert [row["outcome"] for row in d.view(1)["history"]] == ["snoozed", "snoozed", "failed"]


@pytest.mark.parametrize("ttl_ms", [5, limits.RESULT_TTL_MS_DEFAULT])
def test_result_expires_after_its_ttl(ttl_ms: int) -> None:
    d = Driver(Settings(finished_keep_ms=2 * limits.RESULT_TTL_MS_DEFAULT))
    d.open_session()
    d.submit(1, result_ttl_ms=ttl_ms)
    d.complete(*d.claim()[0])
    d.now_ms += ttl_ms - 1
    assert d.advance(c.Timer.RESULT_TTL) == 0
    assert d.view(1)["result"] == b"r"
    d.now_ms += 1
    assert d.advance(c.Timer.RESULT_TTL) == 1
    assert (d.view(1)["result"], d.state(1)) == (None, "completed")
    assert d.advance(c.Timer.RESULT_TTL) == 0


def test_result_outliving_retention_has_no_timer() -> None:
    d = Driver()
    d.open_session()
    d.submit(1, result_ttl_ms=30 * limits.DAY_MS)
    d.submit(2)
    for grant in d.claim(2):
        d.complete(*grant)
    assert d.txn.count(Table.TIMERS) == 0
    d.now_ms += limits.FINISHED_KEEP_MS_DEFAULT
    assert d.advance(c.Timer.RETENTION) == 2
    assert d.txn.count(Table.RESULTS) == 0
