"""The account checker accepts what signals, pauses and continue-as-new guarantee, and reports anything else."""

import pytest

from tq.limits import FENCE_ORDINALS
from tq.sim.checkers.ledgers import AccountHistory, Attempt, FinalAccount, Intervention, SentSignal, check_accounts

ID, NEXT_ID = b"1", b"2"
A, B = "signal a", "signal b"


def history_of(*, second_start=3, second_verdict="applied", is_with_start=True, **records) -> AccountHistory:
    signals = [
        SentSignal(1, "key", A, True, ID, end=2, verdict="applied"),
        SentSignal(second_start, "key", B, is_with_start, ID, end=4, verdict=second_verdict),
    ]
    return AccountHistory({ID: "key", NEXT_ID: "key"}, signals, **records)


def rules(history, ledger, next_ledger=(), unread=(), **options) -> list[str]:
    accounts = [
        FinalAccount(ID, "key", 1, ledger, list(unread)),
        FinalAccount(NEXT_ID, "key", 2, list(next_ledger), []),
    ]
    return [violation.rule for violation in check_accounts(history, accounts, **options)]


@pytest.mark.parametrize(
    ("ledger", "next_ledger", "expected"),
    [
        (["run 1", A, "run 2", B], [], []),
        ([A], [B], []),
        ([A], [], ["signal"]),
        ([A, B], [B], ["signal"]),
        ([B, A], [], ["reordered"]),
        ([B], [A], ["reordered"]),
        (["run 1", A, "run 1", B], [], ["continued"]),
    ],
)
def test_acknowledged_signals_are_received_once_and_in_order(ledger, next_ledger, expected) -> None:
    assert rules(history_of(), ledger, next_ledger) == expected


def test_concurrent_signals_have_no_order() -> None:
    assert rules(history_of(second_start=1), [B, A]) == []


@pytest.mark.parametrize(("verdict", "expected"), [("unknown", []), ("rejected", ["signal"])])
def test_only_a_signal_with_an_unknown_outcome_is_optional(verdict, expected) -> None:
    assert rules(history_of(second_verdict=verdict), [A]) == []
    assert rules(history_of(second_verdict=verdict), [A, B]) == expected


def test_only_a_signal_without_a_task_to_start_may_stay_unread() -> None:
    assert rules(history_of(is_with_start=False), [A], unread=[B]) == []
    assert rules(history_of(), [A], unread=[B]) == ["signal"]


def test_retry_lets_two_tasks_share_a_key() -> None:
    history = history_of(interventions=[Intervention(1, ID, is_retry=True)])
    assert rules(history, [B], [A]) == []
    assert rules(history, [B, A]) == ["reordered"]
    assert rules(history, [A], unread=[B]) == ["signal"]


def test_replacement_of_a_cancelled_task_may_get_its_unread_signals_late() -> None:
    history = history_of()
    assert rules(history, [], [B, A], cancelled_ids={ID}) == ["reordered"], "both were sent to the cancelled task"
    history.signals[1].receiver = NEXT_ID
    assert rules(history, [], [B, A], cancelled_ids={ID}) == []
    assert rules(history, [], [B, A], cancelled_ids={b"a task with another key"}) == ["reordered"]
    assert rules(history, [], [B, A]) == ["reordered"]


@pytest.mark.parametrize(
    ("next_ms", "resolution", "expected"),
    [
        (11_250, None, []),
        (11_249, None, ["diverged"]),
        (1, Intervention(6, ID, False, index=10, verdict="applied"), []),
        (1, Intervention(6, ID, False, index=11, verdict="rejected"), ["diverged"]),
        (1, Intervention(4, ID, False, index=9, verdict="applied"), ["diverged"]),
        (1, Intervention(4, ID, False, is_deferred=True, index=9), []),
        (1, Intervention(8, ID, False, index=21, verdict="applied"), ["diverged"]),
    ],
)
def test_paused_task_runs_only_after_a_resolution_or_its_delay(next_ms, resolution, expected) -> None:
    attempts = [Attempt(ID, 10 * FENCE_ORDINALS, 5, 0, has_paused=True), Attempt(ID, 20 * FENCE_ORDINALS, 7, next_ms)]
    assert rules(history_of(attempts=attempts, interventions=[resolution] if resolution else []), [A, B]) == expected


@pytest.mark.parametrize(
    ("earlier", "expected"),
    [
        ([], ["fallback"]),
        ([{"has_stored": True, "has_diverged": True}, {"is_fallback": True, "has_stored": True}], []),
        ([{"has_diverged": True}, {"has_stored": True}], ["fallback"]),
        ([{"has_diverged": True}, {"log_ms": None}], ["fallback"]),
    ],
)
def test_fallback_worker_runs_only_a_task_that_has_diverged(earlier, expected) -> None:
    attempts = [
        Attempt(ID, fence, fence, **{"log_ms": 0, **facts})
        for fence, facts in enumerate([*earlier, {"is_fallback": True}])
    ]
    assert rules(history_of(attempts=attempts), [A, B]) == expected


def test_deferred_resolution_ends_only_the_next_pause() -> None:
    attempts = [Attempt(ID, index * FENCE_ORDINALS, index, 0, has_paused=True) for index in (10, 20, 30)]
    history = history_of(attempts=attempts, interventions=[Intervention(4, ID, False, is_deferred=True, index=9)])
    assert rules(history, [A, B]) == ["diverged"]


@pytest.mark.parametrize(("verdict", "allowed"), [("applied", [1]), ("unknown", [0, 1]), ("rejected", [0])])
def test_resolution_is_stored_as_its_response_states(verdict, allowed) -> None:
    history = history_of(interventions=[Intervention(1, ID, False, "resolution x", verdict=verdict)])
    assert [count for count in range(3) if not rules(history, [A, B, *["resolution x"] * count])] == allowed
