"""Waits for tasks share one request when the connection is crowded."""

import pytest

from tests.unit.client.rig import CoreRig
from tq import limits
from tq.client.core import CROWDED_IN_FLIGHT
from tq.client.shared_wait import PARTS_OUTCOME
from tq.errors import Backpressure
from tq.protocol import messages as m


def task_id(number):
    return number.to_bytes(16)


def row(number):
    return [task_id(number), {"id": task_id(number), "state": "completed"}]


@pytest.fixture
def rig():
    rig = CoreRig()
    rig.crowd = [
        rig.core.start(lambda rid: m.GetValues(rid, bytes(16), None, 0, 30_000), None) for _ in range(CROWDED_IN_FLIGHT)
    ]
    rig.connect()
    rig.read()
    return rig


def wait(rig, number, min_index=0, wait_ms=30_000):
    return rig.core.start(lambda rid: m.WaitTask(rid, task_id(number), wait_ms, PARTS_OUTCOME, min_index), None)


def exchange(rig, request=None, rows=(), is_lost=False):
    """Reply to a request, and return the client's next ones."""
    if request is not None:
        rig.reply(m.WaitTasksReply(request.rid, 5, list(rows), False, is_lost))
    rig.step()
    return [request for request in rig.read() if isinstance(request, m.WaitTask | m.WaitTasks)]


def test_each_id_is_sent_once_and_results_need_no_further_request(rig):
    calls = [wait(rig, number) for number in [*range(limits.BATCH_TASKS_MAX + 5), 3]]
    (first,) = exchange(rig)
    (second,) = exchange(rig, first)
    assert first.ids + second.ids == [task_id(number) for number in range(limits.BATCH_TASKS_MAX + 5)]
    assert (first.wait_ms, second.continues) == (0, first.rid)
    late = wait(rig, 9_999)
    (third,) = exchange(rig, second, [row(3)])
    assert (third.ids, third.continues) == ([task_id(9_999)], second.rid)
    assert [call for call in calls if call.done] == [calls[3], calls[-1]]
    exchange(rig, third, [row(9_999)])
    assert (late.reply.ended, late.reply.task) == (True, row(9_999)[1])


@pytest.mark.parametrize(("min_index", "view"), [(0, None), (6, row(1)[1])], ids=["missing or large", "outdated"])
def test_wait_without_a_usable_result_sends_its_own_request(rig, min_index, view):
    call = wait(rig, 1, min_index)
    (own,) = exchange(rig, *exchange(rig), [[task_id(1), view]])
    assert (type(own), own.wait_ms, call.done) == (m.WaitTask, 0, False)


def test_lost_watch_is_started_again_with_the_remaining_waits(rig):
    calls = [wait(rig, number) for number in range(3)]
    (second,) = exchange(rig, *exchange(rig), [row(0)])
    rig.core.give_up(calls[1])
    (third,) = exchange(rig, second, is_lost=True)
    assert (third.ids, third.continues) == ([task_id(2)], None)


def test_refused_request_fails_no_wait(rig):
    call = wait(rig, 1)
    rig.reply_error(exchange(rig)[0].rid, Backpressure("too many watches"))
    assert ([type(request) for request in exchange(rig)], call.done) == ([m.WaitTask], False)
    wait(rig, 1)
    assert exchange(rig) == []


def test_wait_reads_its_state_before_its_time_is_up(rig):
    wait(rig, 1, wait_ms=200)
    exchange(rig)
    rig.clock.advance_ms(100)
    assert [(type(request), request.wait_ms) for request in exchange(rig)] == [(m.WaitTask, 0)]


def test_shared_request_does_not_outlast_its_waits_in_an_outage(rig):
    call = wait(rig, 1)
    exchange(rig)
    rig.core.on_connection_lost("reset")
    for each in [call, *rig.crowd]:
        rig.core.give_up(each)
    rig.step()
    assert not rig.core.has_pending_work


def test_thousands_of_due_waits_neither_delay_another_call_nor_starve(rig):
    calls = [wait(rig, number) for number in range(3_000)]
    exchange(rig)
    rig.clock.advance_ms(15_000)
    polls = exchange(rig)
    rig.core.start(lambda rid: m.SubmitTask(rid, [b"task"]), None)
    assert [type(request) for request in rig.read()] == [m.SubmitTask]

    rig.core.give_up(calls[-1])
    while polls:
        rig.reply(*[m.WaitReply(poll.rid, 5, False, row(0)[1]) for poll in polls])
        polls = exchange(rig)
    assert all(call.reply is not None for call in calls[:-1])


def test_due_waits_survive_a_lost_connection_and_fail_when_the_client_closes(rig):
    calls = [wait(rig, number) for number in range(500)]
    exchange(rig)
    rig.clock.advance_ms(15_000)
    exchange(rig)
    rig.core.on_connection_lost("reset")
    rig.connect()
    rig.core.close()
    assert all(call.error is not None for call in calls)
