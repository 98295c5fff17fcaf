"""The sample handlers."""

import threading

import pytest
import trio

from tests.unit.worker.jobs import create_context
from tq.samples import COMPUTE_BELOW_MAX, HANDLERS, Failed, compute, count_primes_below, echo, fail, sleep
from tq.verdicts import Fatal, RetryAfter, Stopped


def test_samples_cover_all_executors() -> None:
    assert {handler.type: handler.executor for handler in HANDLERS} == {
        "echo": "async",
        "sleep": "thread",
        "compute": "process",
        "fail": "thread",
    }


def test_echo_returns_its_payload() -> None:
    assert trio.run(echo, b"\x00hi", create_context()) == b"\x00hi"


def test_sleep_validates_its_duration() -> None:
    assert sleep(b"0.001", create_context()) == b"0.001"
    for wrong in (b"-1", b"nan", b"1e9"):
        with pytest.raises(Fatal, match="cannot sleep"):
            sleep(wrong, create_context())


def test_sleep_stops_when_cancelled() -> None:
    context = create_context()
    timer = threading.Timer(0.01, context.cancel)
    timer.start()
    with pytest.raises(Stopped):
        sleep(b"60", context)
    timer.join()


@pytest.mark.parametrize("bound", [*range(60), 100, 1_000, 7_919, 7_920])
def test_count_primes_matches_trial_division(bound: int) -> None:
    slow = sum(1 for n in range(2, bound) if all(n % d for d in range(2, int(n**0.5) + 1)))
    assert count_primes_below(bound) == slow


def test_compute_validates_its_bound() -> None:
    assert compute(b"1000000", create_context()) == b"78498"
    assert compute(b"", create_context()) == b"9592"
    for wrong in (b"-1", b"%d" % (COMPUTE_BELOW_MAX + 1)):
        with pytest.raises(Fatal, match="cannot count"):
            compute(wrong, create_context())


def test_fail_raises_according_to_its_prefix() -> None:
    with pytest.raises(Failed, match="no luck"):
        fail(b"no luck", create_context())
    with pytest.raises(Failed, match="intentional"):
        fail(b"", create_context())
    with pytest.raises(Fatal, match="for good"):
        fail(b"fatal: for good", create_context())
    with pytest.raises(RetryAfter, match="later"):
        fail(b"retry: later", create_context())
    with pytest.raises(Failed, match="other: x"):
        fail(b"other: x", create_context())
