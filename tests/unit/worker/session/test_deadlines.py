"""A worker resends a request whose response is lost, although the broker answers its pings."""

import pytest

from tests.unit.worker.rig import CoreRig, create_grant, only_message
from tq.attempt.requests import AppendSteps, Checkpoint
from tq.limits import CLAIM_WAIT_MS_MAX, FRAME_BYTES_MAX
from tq.model.enums import COMPLETE
from tq.model.manifest import Manifest
from tq.protocol import messages as m
from tq.protocol.peer import PING_AFTER_MS
from tq.worker.core import OVERDUE_EVENT
from tq.worker.session.deadlines import MARGIN_MS


def answer_only_pings(rig: CoreRig, limit_ms: int) -> int | None:
    """Advance time, and return how long the worker took to reconnect. Return None if it stayed connected."""
    for elapsed_ms in range(100, limit_ms + 1, 100):
        for message in rig.advance(100):
            if isinstance(message, m.Ping):
                rig.core.on_message(m.PingReply(message.rid, 1))
        if rig.core.should_reconnect:
            return elapsed_ms
    return None


def start_task(rig: CoreRig):
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    return attempt


def send_registration(rig: CoreRig) -> m.Message:
    rig.connect()
    return rig.expect_message(m.RegisterWorker)


def send_outcome(rig: CoreRig) -> m.Message:
    rig.core.on_finished(start_task(rig), (COMPLETE, ["", b""]))
    return only_message(rig.step(), m.TaskResult)


def send_checkpoint(rig: CoreRig) -> m.Message:
    rig.core.side_channel.send(start_task(rig).context, Checkpoint(1, b"page 7"), lambda _error: None)
    return rig.expect_message(m.Checkpoint)


def send_step(rig: CoreRig) -> m.Message:
    rig.core.side_channel.send(start_task(rig).context, AppendSteps(0, [(b"row", None, True)]), lambda _result: None)
    return rig.expect_message(m.AppendSteps)


def send_schedules(rig: CoreRig) -> m.Message:
    rig.connect()
    rig.register()
    return only_message(rig.step(), m.DeclareCrons)


@pytest.mark.parametrize(
    ("send", "wait_ms"),
    [
        (CoreRig.open, CLAIM_WAIT_MS_MAX),
        (send_registration, 0),
        (send_outcome, 0),
        (send_checkpoint, 0),
        (send_step, 0),
        (send_schedules, 0),
    ],
)
def test_unanswered_request_is_resent_on_a_new_connection(send, wait_ms: int) -> None:
    schedules = [("nightly", {"expression": "@daily"})] if send is send_schedules else []
    rig = CoreRig(concurrency=1, prefetch_max=0, manifest=Manifest(schedules=schedules))
    request = send(rig)
    elapsed_ms = answer_only_pings(rig, 120_000)
    assert elapsed_ms is not None
    assert wait_ms + MARGIN_MS <= elapsed_ms <= wait_ms + MARGIN_MS + 2 * PING_AFTER_MS
    assert rig.events()[-1] == OVERDUE_EVENT

    rig.core.on_disconnected()
    rig.connect()
    resent = only_message(rig.step(), type(request))
    assert getattr(resent, "seq", None) == getattr(request, "seq", None)
    assert answer_only_pings(rig, wait_ms + MARGIN_MS - 100) is None, "the new request has a deadline of its own"


def test_idle_worker_whose_claims_wait_in_full_stays_connected() -> None:
    rig = CoreRig()
    claim = rig.open()
    for _ in range(10):
        assert answer_only_pings(rig, CLAIM_WAIT_MS_MAX) is None
        rig.core.on_message(m.ClaimReply(claim.rid, 1, []))
        claim = only_message(rig.step(), m.ClaimTask)


def test_stall_of_the_worker_does_not_count() -> None:
    rig = CoreRig()
    rig.open()
    assert answer_only_pings(rig, 2 * PING_AFTER_MS) is None
    rig.core.wake_ms()
    rig.clock.advance_ms(600_000)
    rig.step()
    assert not rig.core.should_reconnect


# ---- Slow links ----

STEP_MS = 200


def upload_part(rig: CoreRig) -> None:
    rig.core.on_message(m.Receiving(STEP_MS))


def download_part(rig: CoreRig) -> None:
    rig.core.on_partial_message()


def move_both_ways(rig: CoreRig) -> None:
    upload_part(rig)
    download_part(rig)


def transfer(rig: CoreRig, move, mbit_per_s: int) -> None:
    """Advance time for as long as the largest message takes."""
    for _ in range(FRAME_BYTES_MAX // (mbit_per_s * 125 * STEP_MS)):
        rig.advance(STEP_MS)
        move(rig)
        assert not rig.core.should_reconnect


@pytest.mark.parametrize("mbit_per_s", [1, 10, 100])
@pytest.mark.parametrize("move", [upload_part, download_part, move_both_ways])
@pytest.mark.parametrize(("send", "wait_ms"), [(CoreRig.open, CLAIM_WAIT_MS_MAX), (send_outcome, 0), (send_step, 0)])
def test_request_stops_ageing_only_during_a_transfer(send, wait_ms: int, move, mbit_per_s: int) -> None:
    rig = CoreRig(concurrency=1, prefetch_max=0, has_others=True)
    send(rig)
    transfer(rig, move, mbit_per_s)
    rig.core.on_message(m.PingReply(0, 1))
    elapsed_ms = answer_only_pings(rig, 120_000)
    assert elapsed_ms is not None
    assert wait_ms + MARGIN_MS - 2 * STEP_MS <= elapsed_ms <= wait_ms + MARGIN_MS + 2_000
    assert rig.events()[-1] == OVERDUE_EVENT


@pytest.mark.parametrize("move", [upload_part, download_part])
def test_stalled_transfer_is_left_quickly_and_its_repeat_gets_longer(move) -> None:
    rig = CoreRig(has_others=True)
    rig.open()
    for silence_ms in (3_000, 6_000):
        transfer(rig, move, 1)
        for _ in range(silence_ms // STEP_MS):
            assert not rig.core.should_reconnect
            rig.advance(STEP_MS)
        assert rig.core.should_reconnect
        rig.core.on_disconnected()
        rig.connect()


def test_heartbeats_report_a_claim_only_while_a_transfer_may_delay_it() -> None:
    rig = CoreRig()
    claim = rig.open()
    assert rig.core.delayed_claim is None
    transfer(rig, download_part, 10)
    assert rig.core.delayed_claim == claim.seq
    rig.core.on_message(m.PingReply(0, 1))
    answer_only_pings(rig, 20_000)
    assert rig.core.delayed_claim is None
