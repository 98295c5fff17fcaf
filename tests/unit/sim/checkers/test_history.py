"""Each rule accepts a valid history, and reports a history that differs from it in one line."""

import json
from typing import Any

import pytest

from tests.unit.sim.checkers.histories import Line, change, claim, f, report, rules, submit
from tq.sim.checkers.history import check, highest_fence
from tq.sim.checkers.history_records import BadHistory, parse


def read(
    op: int, start: int, end: int, state: str | None, fence: int, *, index: int, min_index: int = 0, **more: Any
) -> list[Line]:
    by = more.get("by", "r")
    return [
        {"op": op, "by": by, "t": start, "call": "read", "id": "a", "min_index": min_index}
        | {"linear": more.get("linear", False)},
        {"op": op, "by": by, "t": end, "index": index, "state": state, "fence": fence},
    ]


def run(
    op: int, start: int, end: int | None, fence: int, task: str = "a", *, by: str = "h", body: str = "ok"
) -> list[Line]:
    lines: list[Line] = [{"op": op, "by": by, "t": start, "call": "run", "id": task, "fence": fence, "attempt": 1}]
    if end is not None:
        lines.append({"op": op, "by": by, "t": end, "outcome": "complete", "body": body})
    return lines


def final(task: str = "a", state: str = "completed", fence: int = f(10), **more: Any) -> list[Line]:
    line: Line = {
        "final": task,
        "state": state,
        "fence": fence,
        "attempt": 1,
        "crashes": 0,
        "reason": None,
        "body": "ok" if state == "completed" else None,
        "fences": [fence] if fence else [],
    }
    return [line | more]


GOOD = [
    *submit(1, 0, 10, index=5),
    *claim(1, 12, 20, f(10)),
    *report(2, 22, 30, f(10), index=12),
    *read(1, 31, 32, "completed", f(10), index=12, min_index=12),
    *final(),
]


def test_valid_history_has_no_violations() -> None:
    assert rules(GOOD) == []


def test_empty_history_has_no_violations() -> None:
    assert rules([]) == []


# ---- each rule detects its violation ----


def test_lost_when_accepted_task_is_missing() -> None:
    assert rules(submit(1, 0, 10, index=5)) == ["lost"]
    assert rules(submit(1, 0, 10, index=5, answer="duplicate")) == ["lost"]


def test_lost_when_granted_task_is_missing_without_submit_response() -> None:
    assert rules(submit(1, 0, None), claim(1, 12, 20, f(10))) == ["lost"]


def test_not_lost_when_submission_is_unknown_or_rejected_or_purged() -> None:
    assert rules(submit(1, 0, None)) == []
    assert rules(submit(1, 0, 10, answer="queue_full")) == []
    assert rules(submit(1, 0, 10, index=5), change("purge", 2, 12)) == []
    assert rules(submit(1, 0, 10, index=5), change("purge", 2, 12, index=6, states=["cancelled"])) == []


def test_lost_when_purge_was_rejected() -> None:
    assert rules(submit(1, 0, 10, index=5), change("purge", 2, 12, error="INVALID_STATE")) == ["lost"]


def test_invented_when_purged_task_reappears() -> None:
    purged = change("purge", 2, 40, index=16, states=["completed"])
    assert rules(GOOD, purged) == ["invented"]


def test_deduplicated_task_need_not_exist() -> None:
    assert rules(GOOD, submit(9, 40, 50, "b", index=50, answer="duplicate", holder="a")) == []
    assert rules(GOOD, submit(9, 40, 50, "b", index=50, answer="duplicate", holder="b")) == ["lost"]


def test_unfinished_task_is_lost_only_after_drain() -> None:
    waits = [*submit(1, 0, 10, index=5), *final(state="pending", fence=0, attempt=0)]
    assert rules(waits) == ["lost"]
    assert rules(waits, drained=False) == []


def test_lost_when_the_state_does_not_exist() -> None:
    assert rules(submit(1, 0, 10, index=5), final(state="limbo", fence=0)) == ["lost"]


def test_invented_when_task_was_never_submitted() -> None:
    assert "invented" in rules(final(state="pending", fence=0), drained=False)
    assert "invented" in rules(claim(1, 12, 20, f(10)))


def test_unknown_submission_may_have_succeeded() -> None:
    assert rules(submit(1, 0, None), *[GOOD[2:]]) == []


def test_outcome_never_reported() -> None:
    assert rules(GOOD[:4], final()) == ["outcome"]


def test_outcome_body_differs_from_report() -> None:
    assert rules(GOOD[:6], final(body="other")) == ["outcome"]


def test_outcome_stored_with_wrong_fence() -> None:
    other = [*claim(3, 40, 41, f(9), by="v"), *report(4, 42, None, f(9), by="v")]
    assert "outcome" in rules(GOOD[:6], other, final(fence=f(9)))


def test_outcome_applied_and_then_forgotten() -> None:
    assert rules(GOOD[:6], final(state="dead", reason="attempts")) == ["outcome"]
    assert rules(GOOD[:6], final(state="pending", attempt=0), drained=False) == ["outcome"]


def test_outcome_rejected_but_stored() -> None:
    assert rules(GOOD[:4], report(2, 22, 30, f(10), answer="stale"), final()) == ["outcome"]


def test_outcome_without_response_may_be_stored() -> None:
    assert rules(GOOD[:4], report(2, 22, None, f(10)), final()) == []
    assert rules(GOOD[:2], run(1, 20, 25, f(10)), final()) == []


def test_outcome_rejected_on_repeat_may_be_stored() -> None:
    assert rules(GOOD[:4], report(2, 22, None, f(10)), report(3, 40, 50, f(10), answer="stale"), final()) == []


def test_two_outcomes_for_one_fence() -> None:
    twice = report(3, 40, 50, f(10), outcome="fail", body="no")
    assert rules(GOOD, twice) == ["outcome"]


def test_final_state_without_cause() -> None:
    assert rules(submit(1, 0, 10, index=5), final(state="cancelled", fence=0)) == ["outcome"]
    assert rules(submit(1, 0, 10, index=5), change("cancel", 1, 11), final(state="cancelled", fence=0)) == []
    assert rules(submit(1, 0, 10, index=5), final(state="expired", fence=0)) == ["outcome"]
    assert rules(submit(1, 0, 10, index=5, expires=True), final(state="expired", fence=0)) == []
    refused = change("cancel", 1, 11, error="NOT_FOUND")
    assert rules(submit(1, 0, 10, index=5), refused, final(state="cancelled", fence=0)) == ["outcome"]
    assert rules(GOOD[:4], final(state="dead", reason="deadline")) == ["outcome"]
    limited = [*submit(1, 0, 10, index=5, deadline=True), *GOOD[2:4]]
    assert rules(limited, final(state="dead", reason="deadline")) == []
    assert rules(GOOD[:4], final(state="dead", reason="attempts")) == ["outcome"]
    failed = report(2, 22, 30, f(10), outcome="fail", body="no")
    assert rules(GOOD[:4], failed, final(state="dead", reason="attempts")) == []
    assert rules(GOOD[:4], final(state="dead", reason="attempts", outcomes=["timed_out"])) == []
    assert rules(GOOD[:4], final(state="dead", reason="poison", crashes=0)) == ["outcome"]
    assert rules(GOOD[:4], final(state="dead", reason="poison", crashes=3)) == []


def test_fence_given_twice() -> None:
    second = [*submit(5, 0, 10, "b", index=5, by="d"), *claim(5, 12, 20, f(10), "b", by="v"), *final("b", "pending", 0)]
    assert "fence" in rules(GOOD, second, drained=False)
    assert "fence" in rules(GOOD, claim(5, 13, 21, f(10), by="v"))


def test_repeated_claim_returns_same_fence() -> None:
    assert rules(GOOD, claim(5, 21, 22, f(10))) == []


def test_fence_decreases_for_one_task() -> None:
    again = [*claim(6, 40, 50, f(9), by="v", index=20), *report(7, 51, None, f(9), by="v")]
    assert "fence" in rules(GOOD[:4], again, final(fence=f(9)))


def test_fence_decreases_across_tasks() -> None:
    late = [*submit(5, 21, 22, "b", index=11, by="d"), *claim(6, 23, 24, f(8), "b", by="v", index=12)]
    assert "fence" in rules(GOOD, late, final("b", "running", f(8)), drained=False)


def test_waiting_claim_may_have_lower_fence() -> None:
    parked = [*submit(5, 0, 5, "b", index=4, by="d", queue="other"), *claim(6, 1, 24, f(8), "b", by="v", index=12)]
    assert rules(GOOD, parked, final("b", "running", f(8)), drained=False) == []


def test_fence_run_twice() -> None:
    assert rules(GOOD[:2], run(1, 20, 25, f(10)), run(2, 26, 27, f(10)), final()) == ["fence"]


def test_fence_not_above_an_earlier_part_of_the_run() -> None:
    assert rules(GOOD, fence_floor=f(10)) == ["fence"]
    assert rules(GOOD, fence_floor=f(9)) == []


def test_fence_later_than_its_grant_response() -> None:
    assert "fence" in rules(GOOD[:2], claim(1, 12, 20, f(10), index=9), GOOD[4:])


def test_fences_in_attempt_history_do_not_increase() -> None:
    assert rules(GOOD[:6], final(fences=[f(10), f(9)])) == ["fence"]


def test_final_fence_below_granted_fence() -> None:
    newer = [*claim(5, 13, 21, f(11), by="v"), *report(3, 22, None, f(10))]
    assert "fence" in rules(GOOD[:4], newer, final())


def test_stale_outcome_applied_after_a_newer_grant() -> None:
    newer = claim(5, 20, 21, f(11), by="v")
    failed = report(2, 22, 30, f(10), outcome="fail", body="no")
    last = [*report(6, 31, 32, f(11), by="v"), *final(fence=f(11), fences=[f(10), f(11)], attempt=2)]
    assert rules(GOOD[:4], newer, failed, last) == ["stale"]


def test_an_outcome_applied_before_the_newer_grant_is_fine() -> None:
    failed = report(2, 22, 30, f(10), outcome="fail", body="no")
    newer = [*claim(5, 31, 33, f(13), by="v"), *report(6, 34, 35, f(13), by="v")]
    assert rules(GOOD[:4], failed, newer, final(fence=f(13), fences=[f(10), f(13)], attempt=2)) == []


def test_stale_when_a_completed_task_is_granted_again() -> None:
    assert "stale" in rules(GOOD[:6], claim(5, 40, 41, f(20), by="v"), final(fence=f(20)))


def two(first: int, second: int, **priorities: int) -> list[Line]:
    """Return a history in which ``a`` and then ``b`` are submitted, and are granted with the given fences."""
    return [
        *submit(1, 0, 10, "a", index=5, priority=priorities.get("a", 150)),
        *submit(2, 11, 20, "b", index=6, priority=priorities.get("b", 150)),
        *claim(3, 0, 40, first, "a", by="v", index=99),
        *claim(4, 0, 40, second, "b", by="w", index=99),
        *report(5, 50, 60, first, "a", by="v", index=100),
        *report(6, 50, 60, second, "b", by="w", index=100),
        *final("a", fence=first),
        *final("b", fence=second),
    ]


def test_order_is_fifo_within_priority() -> None:
    assert rules(two(f(10, 0), f(10, 1))) == []
    assert rules(two(f(10, 1), f(10, 0))) == ["order"]


@pytest.mark.parametrize(("cancelled_at", "expected"), [(None, ["order"]), (-5, []), (15, ["order"])])
def test_order_applies_to_a_unique_key_unless_a_cancelled_holder_is_stopping(cancelled_at, expected) -> None:
    lines = [*submit(7, -30, -20, "holder", index=1), *two(f(10, 1), f(10, 0)), *final("holder", "cancelled", f(2))]
    for line in lines:
        if line.get("call") == "submit" and line["tasks"][0][0] != "b":
            line["tasks"][0][6:] = [{"unique": "key"}]
    cancel = [] if cancelled_at is None else change("cancel", 1, cancelled_at, "holder")
    assert [rule for rule in rules(lines, cancel) if rule == "order"] == expected


def test_order_is_by_priority_first() -> None:
    assert rules(two(f(11), f(10), b=200)) == []
    assert rules(two(f(10), f(11), b=200)) == ["order"]


def test_order_ignores_later_higher_priority() -> None:
    assert rules(two(f(6), f(11), b=200)) == []


def test_order_ignores_overlapping_and_delayed_submissions() -> None:
    overlap = two(f(10, 1), f(10, 0))
    overlap[2]["t"] = 5
    assert rules(overlap) == []
    timed = two(f(10, 1), f(10, 0))
    timed[0]["tasks"][0][5] = True
    assert rules(timed) == []
    crashed = two(f(10, 1), f(10, 0))
    crashed[-2]["crashes"] = 1
    assert rules(crashed) == []


def test_read_below_min_index() -> None:
    assert rules(GOOD, read(9, 33, 34, "completed", f(10), index=12, min_index=13)) == ["read"]


def test_read_that_goes_back_in_time() -> None:
    assert "read" in rules(GOOD, read(9, 33, 34, "completed", f(10), index=11))
    assert rules(GOOD, read(9, 33, 34, "completed", f(10), index=12, by="another")) == []


def test_read_misses_earlier_change() -> None:
    assert rules(GOOD, read(9, 33, 34, None, 0, index=12)) == ["read"]
    assert rules(GOOD, read(9, 33, 34, "running", f(10), index=12)) == ["read"]
    assert rules(GOOD, read(9, 33, 34, "pending", 0, index=11, by="another")) == ["read"]
    assert rules(GOOD, read(9, 33, 34, "pending", 0, index=9, by="another")) == []


def test_duplicate_created_twice() -> None:
    assert rules(GOOD, submit(9, 40, 50, index=50)) == ["duplicate"]


def test_resubmission_responses() -> None:
    assert rules(GOOD, submit(9, 40, 50, index=50, answer="duplicate")) == []
    assert rules(GOOD, submit(9, 40, 50, index=50, answer="duplicate", content="z")) == ["duplicate"]
    assert rules(GOOD, submit(9, 40, 50, index=50, answer="conflict", content="z")) == []
    assert rules(GOOD, submit(9, 40, 50, index=50, answer="conflict")) == ["duplicate"]


def test_duplicate_ids_under_one_idempotency_key() -> None:
    first = [*submit(1, 0, 10, index=5, key="k", content="x"), *GOOD[2:]]
    again: dict[str, Any] = {"index": 50, "key": "k", "holder": "a"}
    assert rules(first, submit(9, 40, 50, "b", answer="duplicate", content="x", **again)) == []
    assert rules(first, submit(9, 40, 50, "b", answer="conflict", content="y", **again)) == []
    assert rules(first, submit(9, 40, 50, "b", answer="conflict", content="x", **again)) == ["duplicate"]
    assert rules(first, submit(9, 40, 50, "b", answer="duplicate", content="y", **again)) == ["duplicate"]
    second = [*submit(9, 40, 50, "b", index=50, key="k", content="x"), *final("b", "cancelled", 0)]
    assert "duplicate" in rules(first, second, change("cancel", 1, 60, "b"))


def unique(*, second_at: int, granted_at: int, **more: Any) -> list[Line]:
    """Return a history in which ``b`` is created with the unique key of ``a``, before or after ``a`` is granted."""
    return [
        *submit(1, 0, 10, index=5, unique="u"),
        *submit(2, 11, 20, "b", index=second_at, unique="u", **more),
        *claim(1, 0, 40, f(granted_at), index=99),
        *report(2, 50, 60, f(granted_at), index=100),
        *final(fence=f(granted_at)),
        *(final("b", "cancelled", 0) if not more else []),
        *change("cancel", 1, 60, "b"),
    ]


def test_unique_when_second_task_is_created_while_first_is_unfinished() -> None:
    assert rules(unique(second_at=6, granted_at=10)) == ["unique"]
    assert rules(unique(second_at=12, granted_at=10)) == []
    assert rules(unique(second_at=6, granted_at=10, answer="duplicate", holder="a")) == []
    assert rules(unique(second_at=6, granted_at=10), change("retry", 7, 61)) == []


# ---- counts ----------------------------------------------------------------------------------------


def with_attempts(*outcomes: str, attempt: int, crashes: int, **more: Any) -> list[Line]:
    """Return a history whose task has these outcomes at fences 10, 11, ..., and the given counts in its last grant."""
    fences = [f(10 + n) for n in range(len(outcomes))]
    last = fences[-1]
    return [
        *submit(1, 0, 10, index=5),
        *claim(1, 12, 20, last, attempt=attempt, crashes=crashes),
        *report(2, 22, 30, last, index=20),
        *final(fence=last, fences=fences, outcomes=list(outcomes), **more),
    ]


def test_count_of_attempts_and_crashes() -> None:
    assert rules(with_attempts("failed", "completed", attempt=2, crashes=0)) == []
    assert rules(with_attempts("failed", "completed", attempt=1, crashes=0)) == ["count"]
    assert rules(with_attempts("released", "snoozed", "completed", attempt=1, crashes=0)) == []
    assert rules(with_attempts("released", "completed", attempt=2, crashes=0)) == ["count"]
    assert rules(with_attempts("crashed", "completed", attempt=2, crashes=0)) == ["count"]


def test_count_of_crashes_at_the_end() -> None:
    good = with_attempts("crashed", "completed", attempt=1, crashes=1)
    good[-1]["crashes"] = 1
    assert rules(good) == []
    good[-1]["crashes"] = 2
    assert rules(good) == ["count"]
    good[-1]["dropped"] = 1
    assert rules(good) == []


def test_count_when_an_applied_outcome_is_not_in_the_history() -> None:
    assert rules(GOOD[:6], final(outcomes=["completed"])) == []
    assert rules(GOOD[:6], final(outcomes=["failed"])) == ["count"]
    early = report(6, 21, 22, f(9), outcome="fail", body="no")
    assert "count" in rules(GOOD[:6], early, final(outcomes=["completed"]))


# ---- time ------------------------------------------------------------------------------------------


def test_dependency_rules() -> None:
    child = submit(4, 30, 40, "b", index=20, timed=True, after=[["a", 0]])
    ran = [*claim(5, 41, 42, f(21), "b"), *report(6, 43, 44, f(21), "b", index=22), *final("b", fence=f(21))]
    assert rules(GOOD, final(), child, ran) == []
    dead = [*submit(1, 0, 10, index=5), *final(state="expired", fence=0)]
    assert "early" in rules(dead, child, ran)
    skipped = final("b", "skipped", 0)
    assert rules(GOOD, final(), child, skipped) == ["skipped"]
    assert "outcome" in rules(GOOD, final(), submit(4, 30, 40, "b", index=20), skipped)


def test_early_when_a_delayed_task_is_granted_before_its_time() -> None:
    second = 1_000_000_000
    delayed = [*submit(1, 0, 10, index=5, timed=True, delay_ms=2_000), *GOOD[2:4]]
    delayed[-1]["t"] = 1 * second
    ends = [*report(2, 3 * second, 4 * second, f(10), index=12), *final()]
    assert rules(delayed, ends) == ["early"]
    delayed[-1]["t"] = 2 * second
    assert rules(delayed, ends) == []


# ---- consistent reads, final states and linearizable reads ----


def test_read_of_two_states_at_one_index() -> None:
    early = read(7, 21, 22, "running", f(10), index=11, by="another")
    assert rules(GOOD, early, read(9, 23, 24, "running", f(10), index=11, by="third")) == []
    assert rules(GOOD, early, read(9, 23, 24, "scheduled", f(10), index=11, by="third")) == ["read"]


def test_read_shows_decreasing_fence() -> None:
    early = [*submit(1, 0, 10, index=5), *read(7, 21, 22, "running", f(10), index=11)]
    later = read(9, 23, 24, "pending", f(9), index=12)
    assert rules(early, later, final(state="dead", reason=None, fence=f(10))) == ["read"]


def test_outcome_when_observed_final_state_changes() -> None:
    shown = [*submit(1, 0, 10, index=5), *read(7, 21, 22, "dead", f(10), index=11)]
    ended = [
        *claim(3, 12, 13, f(10)),
        *claim(8, 14, 15, f(12)),
        *report(5, 23, 30, f(12), index=14),
        *final(fence=f(12)),
    ]
    assert rules(shown, ended) == ["outcome"]
    assert rules(shown, ended, change("retry", 1, 23, index=12, states=["pending"])) == []
    assert rules(shown, ended, change("retry", 1, 23, error="INVALID_STATE")) == ["outcome"]
    cancelled = change("cancel", 1, 12, index=6, states=["cancelled"])
    assert rules(GOOD, cancelled) == ["read"]
    assert rules(GOOD[:4], cancelled, final(state="dead", reason=None)) == ["outcome"]


def test_outcome_when_a_completed_task_was_retried() -> None:
    shown = read(7, 31, 32, "completed", f(10), index=12)
    retried = change("retry", 1, 40, index=13, states=["pending"])
    assert "outcome" in rules(GOOD[:6], shown, retried, final(state="dead", reason=None))
    again = [*GOOD[:2], *run(3, 11, 12, f(10)), *run(4, 41, 42, f(14)), *final(fence=f(14))]
    assert rules(again, shown, retried) == ["outcome"]


def test_listing_is_checked_as_reads() -> None:
    request: Line = {"op": 9, "by": "r", "t": 40, "call": "list", "min_index": 12}
    answer: Line = {"op": 9, "by": "r", "t": 41, "index": 12, "rows": [["a", "completed", f(10)]]}
    assert rules(GOOD, [request, answer]) == []
    assert rules(GOOD, [request, answer | {"rows": [["a", "running", f(10)]]}]) == ["read"]
    assert rules(GOOD, [request, answer | {"index": 11, "rows": []}]) == ["read"]


def test_stale_linearizable_read() -> None:
    behind = read(9, 33, 34, "running", f(10), index=11, by="another", linear=True)
    assert rules(GOOD, behind) == ["read"]
    assert rules(GOOD, read(9, 33, 34, "running", f(10), index=11, by="another")) == []
    missing = read(9, 33, 34, None, 0, index=4, by="another", linear=True)
    assert rules(GOOD, missing) == [], "an answer of no task names no index"


# ---- parsing ----


def test_only_last_line_may_be_torn() -> None:
    lines = [json.dumps(line) for line in GOOD]
    assert check(parse([lines, ['{"op": 4, "by']]), drained=True) == []
    with pytest.raises(BadHistory):
        parse([['{"op": 4, "by', *lines]])


@pytest.mark.parametrize(
    "lines",
    [
        [{"op": 1, "by": "c", "t": 1, "index": 4}],
        [{"op": 1, "by": "c", "t": 1, "call": "claim"}] * 2,
        [{"op": 1, "by": "c", "t": 1, "call": "dance"}],
    ],
)
def test_what_is_no_history_is_refused(lines: list[Line]) -> None:
    with pytest.raises(BadHistory):
        parse([[json.dumps(line) for line in lines]])


def test_fence_highest() -> None:
    lines = [json.dumps(line) for line in GOOD]
    assert highest_fence(parse([lines])) == f(10)
    assert highest_fence(parse([])) == 0
