"""A client keeps a connection while a large message moves, and leaves it as quickly as ever when the message stops."""

from collections.abc import Iterator

import pytest

from tests.unit.client.rig import CoreRig
from tq import limits
from tq.client.core import State
from tq.client.requests import Call
from tq.errors import BrokerUnavailable
from tq.protocol import messages as m

STEP_MS = 200
LARGEST = bytes(limits.PAYLOAD_BYTES_MAX)


def connect(brokers: str = "a:1,b:2") -> CoreRig:
    rig = CoreRig(brokers)
    rig.ping()
    rig.connect()
    rig.reply(m.PingReply(rig.read()[0].rid, 0))
    return rig


def submit(rig: CoreRig, timeout_ms: int | None = None) -> Call:
    deadline_ms = None if timeout_ms is None else rig.clock.monotonic_ms() + timeout_ms
    return rig.core.start(lambda rid: m.SubmitTask(rid, [LARGEST]), deadline_ms)


def wait(rig: CoreRig, timeout_ms: int | None = None) -> Call:
    deadline_ms = None if timeout_ms is None else rig.clock.monotonic_ms() + timeout_ms
    return rig.core.start(lambda rid: m.WaitTask(rid, bytes(16), 30_000), deadline_ms)


def upload(rig: CoreRig, mbit_per_s: int) -> Iterator[None]:
    """Let the broker receive the largest request, one step at a time."""
    for _ in range(len(LARGEST) // (mbit_per_s * 125 * STEP_MS)):
        rig.clock.advance_ms(STEP_MS)
        rig.reply(m.Receiving(STEP_MS))
        rig.step()
        yield


def download(rig: CoreRig, mbit_per_s: int) -> Iterator[None]:
    """Let the client receive the largest response to its first request, one step at a time."""
    frame = rig.peer.send(m.WaitReply(rig.read()[0].rid, 1, True, {"id": bytes(16), "result": LARGEST}))
    size = mbit_per_s * 125 * STEP_MS
    for start in range(0, len(frame), size):
        rig.clock.advance_ms(STEP_MS)
        rig.core.on_data(frame[start : start + size])
        rig.step()
        yield


def measure_silence_ms(rig: CoreRig) -> int:
    started_ms = rig.clock.monotonic_ms()
    while rig.core.state is State.READY:
        rig.clock.advance_ms(100)
        rig.step()
    return rig.clock.monotonic_ms() - started_ms


@pytest.mark.parametrize("mbit_per_s", [1, 10, 100])
@pytest.mark.parametrize("brokers", ["a:1", "a:1,b:2"])
@pytest.mark.parametrize(("start", "transfer"), [(submit, upload), (wait, download)])
def test_largest_message_needs_one_connection(start, transfer, brokers: str, mbit_per_s: int) -> None:
    rig = connect(brokers)
    call = start(rig)
    list(transfer(rig, mbit_per_s))
    assert (rig.closes, call.error, call.done) == (0, None, start is wait)


@pytest.mark.parametrize(("start", "transfer"), [(submit, upload), (wait, download)])
def test_broker_that_freezes_during_a_transfer_is_left_quickly(start, transfer) -> None:
    rig = connect()
    start(rig)
    list(zip(range(100), transfer(rig, 1), strict=False))
    assert measure_silence_ms(rig) == 1_200


@pytest.mark.parametrize(
    ("start", "transfer", "other", "is_ended"),
    [
        (submit, upload, None, True),
        (submit, upload, wait, True),
        (submit, upload, submit, False),
        (wait, download, None, True),
        (wait, download, wait, False),
    ],
)
def test_timeout_ends_a_transfer_that_no_other_call_may_need(start, transfer, other, is_ended: bool) -> None:
    rig = connect()
    call = start(rig)
    other_call = other and other(rig)
    list(zip(range(20), transfer(rig, 1), strict=False))
    rig.core.give_up(call)
    rig.step()
    assert isinstance(call.error, BrokerUnavailable)
    assert rig.closes == is_ended
    assert not (other_call and other_call.done)


def test_timeout_of_a_small_call_does_not_restart_another_upload() -> None:
    rig = connect()
    submit(rig)
    call = wait(rig, 2_000)
    list(upload(rig, 10))
    assert (call.done, rig.closes) == (True, 0)


@pytest.mark.parametrize(("limit_ms", "succeeds"), [(0, False), (60_000, False), (100_000, True)])
def test_request_of_a_wait_is_postponed_until_the_callers_timeout(limit_ms: int, succeeds: bool) -> None:
    rig = connect()
    started_ms, call = rig.clock.monotonic_ms(), wait(rig, 30_000)
    rig.core.allow_postponement(call, started_ms + limit_ms)
    for _ in download(rig, 1):
        if call.done:
            break
    assert (call.error is None) is succeeds
    assert succeeds or rig.core.deadline_ms(call) == started_ms + max(30_000, limit_ms)


def test_request_ages_again_after_a_transfer() -> None:
    rig = connect()
    started_ms = rig.clock.monotonic_ms()
    wait(rig)
    lost = wait(rig, 30_000)
    rig.core.allow_postponement(lost, started_ms + limits.DAY_MS)
    transfer_ms = STEP_MS * (len(list(download(rig, 10))) - 1)
    rig.clock.advance_ms(10_000)
    rig.reply(m.Receiving(0))
    assert rig.core.deadline_ms(lost) == started_ms + 30_000 + transfer_ms
