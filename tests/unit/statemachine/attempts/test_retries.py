"""Retry backoff is exact and capped, and its jitter depends only on the random bits in the command."""

from hypothesis import given
from hypothesis import strategies as st

from tests.unit.statemachine.driver import Driver, id_of
from tq import limits
from tq.model.task_spec import Retry
from tq.statemachine import commands as c
from tq.statemachine.attempts.retries import backoff_ms, jittered_ms, mix_bits


def test_default_backoff_doubles_from_5_s_to_an_hour() -> None:
    backoffs = [backoff_ms(Retry(), attempt) for attempt in range(1, 13)]
    assert backoffs == [5_000 * 2**n for n in range(10)] + [3_600_000] * 2


def test_a_fractional_factor_is_exact() -> None:
    assert [backoff_ms(Retry(9, 1_000, 1_100, 10_000, 0), n) for n in (1, 2, 3, 4)] == [1_000, 1_100, 1_210, 1_331]
    assert [backoff_ms(Retry(9, 3, 1_500, 10_000, 0), n) for n in (1, 2, 3, 4)] == [3, 4, 6, 10]


def test_backoff_is_constant_for_factor_one_or_base_zero() -> None:
    assert backoff_ms(Retry(9, 700, 1_000, 10_000, 0), 10_000) == 700
    assert backoff_ms(Retry(9, 0, 9_000, 10_000, 0), 10_000) == 0


@given(
    st.integers(0, limits.DURATION_MS_MAX),
    st.integers(1_000, limits.BACKOFF_FACTOR_MILLI_MAX),
    st.integers(0, limits.DURATION_MS_MAX),
    st.integers(1, 200),
)
def test_backoff_increases_up_to_the_cap(base: int, factor: int, cap: int, attempt: int) -> None:
    retry = Retry(10_000, base, factor, cap, 0)
    assert backoff_ms(retry, attempt) <= backoff_ms(retry, attempt + 1) <= cap


@given(
    st.integers(0, limits.DURATION_MS_MAX), st.integers(0, 1_000), st.integers(0, (1 << 32) - 1), st.integers(0, 999)
)
def test_jitter_stays_in_its_bounds(wait: int, jitter: int, draw: int, position: int) -> None:
    spread = wait * jitter // 1000
    assert wait - spread <= jittered_ms(wait, jitter, draw, position) <= wait + spread


def test_jitter_spreads_a_failed_batch() -> None:
    backoffs = [jittered_ms(5_000, 200, 12_345, position) for position in range(1_000)]
    assert len(set(backoffs)) > 700
    assert min(backoffs) < 4_100
    assert max(backoffs) > 5_900
    assert 4_900 < sum(backoffs) / len(backoffs) < 5_100


def test_jitter_hash_values_are_stable() -> None:
    """The values end up in the stored state, so a different hash function would make old and new nodes diverge."""
    assert [mix_bits(0, 0), mix_bits(1, 0), mix_bits(0, 1)] == [
        16294208416658607535,
        10451216379200822465,
        7960286522194355700,
    ]


def test_report_items_get_independent_jitter() -> None:
    d = Driver()
    d.open_session()
    d.submit(1, 2, 3, 4)
    grants = d.claim(4)
    d.execute(c.Report(b"s" * 16, [[id, fence, 1, [["E", "", ""], False, None]] for id, fence in grants], 99))
    dues = {d.view(n)["due_ms"] for n in (1, 2, 3, 4)}
    assert len(dues) == 4
    assert all(4_000 <= due - d.now_ms <= 6_000 for due in dues)


def test_task_retry_policy_is_used() -> None:
    d = Driver()
    d.open_session()
    d.submit(1, retry=Retry(2, 700, 3_000, 5_000, 0))
    d.fail(*d.claim()[0])
    assert d.view(1)["due_ms"] == d.now_ms + 700
    d.now_ms += 700
    assert d.advance(c.Timer.DUE) == 1
    d.fail(*d.claim()[0])
    assert (d.state(1), d.view(1)["reason"]) == ("dead", "attempts")
    assert id_of(1) == d.view(1)["id"]
