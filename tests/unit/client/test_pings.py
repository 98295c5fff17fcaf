"""A client with several addresses leaves a frozen node quickly, without adding much load to a busy or healthy one."""

import pytest

from tests.unit.client.rig import CoreRig
from tq.client.core import State
from tq.protocol import messages as m

STEP_MS = 100


@pytest.fixture
def rig() -> CoreRig:
    return CoreRig("a:1,b:2,c:3")


def submit(rig: CoreRig) -> None:
    rig.core.start(lambda rid: m.SubmitTask(rid, [b"task"]), None)


def wait_for_result(rig: CoreRig) -> None:
    rig.core.start(lambda rid: m.WaitTask(rid, bytes(16), 30_000), None)


def answer_pings(rig: CoreRig, duration_ms: int) -> int:
    count = 0
    for _ in range(duration_ms // STEP_MS):
        rig.clock.advance_ms(STEP_MS)
        rig.step()
        for request in rig.read():
            if isinstance(request, m.Ping):
                rig.reply(m.PingReply(request.rid, 0))
                count += 1
    return count


def freeze(rig: CoreRig) -> int:
    """Send nothing until the client has connected to another node, and return the silence that it tolerated."""
    started_ms = rig.clock.monotonic_ms()
    while rig.core.state is State.READY:
        rig.clock.advance_ms(STEP_MS)
        rig.core.step()
    silence_ms = rig.clock.monotonic_ms() - started_ms
    if rig.core.state is State.BACKOFF:
        rig.clock.advance_ms(rig.wait_ms() or 0)
    rig.connect()
    return silence_ms


def test_each_resend_doubles_the_tolerated_silence_until_the_cluster_recovers(rig):
    submit(rig)
    rig.connect()
    assert [freeze(rig) for _ in range(6)] == [1_200, 2_400, 4_800, 9_600, 15_000, 15_000]
    answer_pings(rig, 30_000)
    assert freeze(rig) == 1_200


def test_client_that_only_waits_pings_rarely_but_leaves_a_frozen_node(rig):
    wait_for_result(rig)
    rig.connect()
    assert answer_pings(rig, 20_400) == 11
    assert freeze(rig) == 2_800


@pytest.mark.parametrize("call", [submit, wait_for_result])
def test_new_call_of_a_waiting_client_fails_over_quickly(rig, call):
    wait_for_result(rig)
    rig.connect()
    answer_pings(rig, 10_000)
    call(rig)
    assert freeze(rig) == 1_200


@pytest.mark.parametrize(("timeout_ms", "silence_ms"), [(4_800, 2_400), (9_600, 4_800), (30_000, 15_000)])
def test_call_keeps_half_of_its_timeout_after_repeated_failovers(rig, timeout_ms, silence_ms):
    submit(rig)
    rig.connect()
    for _ in range(5):
        freeze(rig)
    for _ in range(3):
        rig.ping(rig.clock.monotonic_ms() + timeout_ms)
        assert freeze(rig) == silence_ms


def test_short_timeouts_do_not_bring_back_frequent_resends(rig):
    submit(rig)
    rig.connect()
    freeze(rig)
    rig.ping(rig.clock.monotonic_ms() + 500)
    assert freeze(rig) == 2_400
