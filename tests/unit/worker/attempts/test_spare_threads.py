"""Claims, prefetched tasks, health checks and statistics agree on the slots that spare threads free."""

import pytest

from tests.unit.worker.rig import CoreRig, create_grant, create_health, only_message, task_id
from tq.attempt.outcomes import STOPPED_OUTCOME
from tq.protocol import messages as m
from tq.worker.attempts.tracker import SPARE_THREAD_EVENT, STOP_GRACE_MS, STUCK_EVENT
from tq.worker.process_state.usage import UsageReporter

TIMEOUT_MS = 100
STOPS = {
    "timeout": lambda rig, numbers: rig.advance(TIMEOUT_MS),
    "cancel": lambda rig, numbers: rig.core.attempts.cancel([[task_id(n), n, STOP_GRACE_MS] for n in numbers]),
    "lost lease": lambda rig, numbers: rig.core.attempts.on_leases_lost([[task_id(n), n] for n in numbers]),
}


def is_ready(rig):
    return create_health(rig).find_readiness_problem() is None


def count_claimed(messages):
    return sum(message.max_n for message in messages if isinstance(message, m.ClaimTask))


@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize(
    ("types", "spare_threads", "freed"),
    [("t", 0, 0), ("t", 1, 1), ("t", 9, 1), ("ttt", 2, 2), ("c", 1, 0), ("ct", 2, 1)],
)
def test_only_threads_free_their_slots_and_only_after_the_grace_period(stop, types, spare_threads, freed):
    rig = CoreRig(len(types), spare_threads=spare_threads, is_embedded=True)
    grants = [create_grant(number, type_, timeout_ms=TIMEOUT_MS) for number, type_ in enumerate(types, 1)]
    STOPS[stop](rig, [attempt.fence for attempt in rig.reply_with_grants(rig.open(), *grants)])
    assert count_claimed(rig.advance(STOP_GRACE_MS - 1)) == 0
    assert is_ready(rig) or not freed
    assert (count_claimed(rig.advance(1)), is_ready(rig)) == (freed, freed > 0)
    stats, kept = UsageReporter(rig.core, len(types), list, lambda: False, rig.clock)(), len(types) - freed
    assert (stats["stuck"], stats["stuck_slots"], len(rig.core.attempts.list_occupants())) == (len(types), kept, kept)
    assert (rig.events().count(SPARE_THREAD_EVENT), rig.events().count(STUCK_EVENT)) == (freed, kept)


def test_process_keeps_its_slot_until_it_is_killed():
    rig = CoreRig(1, spare_threads=1)
    rig.reply_with_grants(rig.open(), create_grant(1, "p", timeout_ms=TIMEOUT_MS))
    assert (count_claimed(rig.advance(TIMEOUT_MS + STOP_GRACE_MS)), len(rig.killed)) == (0, 1)


@pytest.mark.parametrize(
    ("stuck", "ending", "frees_a_slot"), [([1], 1, False), ([1], 2, True), ([1, 2], 1, True), ([1, 2], 2, True)]
)
def test_ending_thread_starts_a_prefetched_task_only_if_that_frees_a_slot(stuck, ending, frees_a_slot):
    rig = CoreRig(1, spare_threads=1)
    attempts = rig.core.attempts
    rig.reply_with_grants(rig.open(), *map(create_grant, range(1, 5)))
    for number in stuck:
        attempts.cancel([[task_id(number), number, 1]])
        rig.advance(1)
    assert list(attempts.running) == [1, 2]
    attempts.take_successor(attempts.running[ending])
    attempts.on_finished(attempts.running[ending], STOPPED_OUTCOME)
    rig.step()
    assert [attempt.fence for attempt in rig.started] == [1, 2] + [3] * frees_a_slot
    assert (len(attempts.list_occupants()), is_ready(rig)) == (1, True)


def test_each_retry_takes_another_spare_thread_and_then_the_slot():
    rig = CoreRig(1, spare_threads=2)
    messages = [rig.open()]
    for fence in (1, 2, 3):
        assert is_ready(rig)
        rig.reply_with_grants(only_message(messages, m.ClaimTask), create_grant(1, fence=fence, timeout_ms=TIMEOUT_MS))
        messages = rig.advance(TIMEOUT_MS + STOP_GRACE_MS)
    assert (len(rig.started), count_claimed(messages), is_ready(rig)) == (3, 0, False)
