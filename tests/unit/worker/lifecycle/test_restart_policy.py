"""The decisions of the restart policy."""

import pytest

from tests.unit.worker.jobs import create_attempt
from tq.worker.attempts.attempt import RunningAttempt, StopReason
from tq.worker.handlers import Handlers
from tq.worker.lifecycle.restart_policy import Retirement, Step, may_block_loop, should_return


def create_attempts(count: int) -> list[RunningAttempt]:
    handlers = Handlers()
    handlers.register("t", lambda payload, ctx: None)
    return [create_attempt(handlers, "t", number=number) for number in range(count)]


@pytest.mark.parametrize(("drain_ms", "pause_ms"), [(0, 1_000), (10_000, 10_000), (3_600_000, 25_000)])
def test_long_task_gets_a_replacement_and_is_never_interrupted(drain_ms: int, pause_ms: int) -> None:
    running, retirement = create_attempts(1), Retirement("limit", drain_ms, 0)
    steps = [retirement.next_step(running, now_ms) for now_ms in (pause_ms - 1, pause_ms, 10**9)]
    assert steps == [Step.PAUSE, Step.REPLACE, Step.REPLACE]


def test_stuck_task_does_not_delay_the_restart() -> None:
    (attempt,), retirement = create_attempts(1), Retirement("limit", 10_000, 0)
    assert retirement.next_step([attempt], 0) is Step.PAUSE
    attempt.is_abandoned = True
    assert retirement.next_step([attempt], 0) is Step.RESTART


def test_without_a_replacement_only_a_fit_process_claims_again() -> None:
    (first, second), retirement = create_attempts(2), Retirement("limit", 10_000, 0)
    assert retirement.next_step([first], 10_000, replacement_failed=True) is Step.CLAIM
    steps = [([first, second], 50_000), ([second], 60_000), ([second], 79_999), ([second], 80_000)]
    assert [retirement.next_step(*step) for step in steps] == [Step.CLAIM, Step.PAUSE, Step.PAUSE, Step.REPLACE]
    retirement.is_unfit = True
    assert retirement.next_step([second], 81_000, replacement_failed=True) is Step.WAIT
    assert retirement.next_step([second], 10**9) is Step.WAIT
    assert retirement.next_step([], 10**9) is Step.RESTART


@pytest.mark.parametrize(
    ("is_unfit", "expected"), [(False, [Step.PAUSE, Step.CLAIM, Step.CLAIM]), (True, [Step.WAIT] * 3)]
)
def test_replacement_can_be_turned_off(is_unfit: bool, expected: list[Step]) -> None:
    running, retirement = create_attempts(1), Retirement("limit", 10_000, 0, allows_replacement=False)
    retirement.is_unfit = is_unfit
    assert [retirement.next_step(running, now_ms) for now_ms in (0, 10_000, 10**9)] == expected
    assert retirement.next_step([], 10**9) is Step.RESTART


@pytest.mark.parametrize(
    ("count", "is_hopeless", "limit_ms"),
    [(0, True, 5_000), (0, False, 60_000), (1, False, 360_000), (3, True, 2_160_000)],
)
def test_blocked_task_is_returned_in_bounded_time(count: int, is_hopeless: bool, limit_ms: int) -> None:
    assert not should_return(limit_ms - 1, count, is_hopeless=is_hopeless)
    assert should_return(limit_ms, count, is_hopeless=is_hopeless)


def test_task_may_block_its_loop_only_alone_and_within_its_timeout() -> None:
    blocker, other = create_attempts(2)
    assert not may_block_loop(blocker, [blocker], 0)
    blocker.timeout_ms = 600_000
    assert may_block_loop(blocker, [blocker], 599_999)
    assert not may_block_loop(blocker, [blocker], 600_000)
    assert not may_block_loop(blocker, [blocker, other], 0)
    blocker.stop_reason = StopReason.CANCEL
    assert not may_block_loop(blocker, [blocker], 0)
