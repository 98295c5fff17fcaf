"""Stored values in the broker: fencing, limits, waiting reads and the purge."""

import pytest

from tests.unit.broker.rig import BrokerRig, complete, connect_with_task, release, task_id
from tq import limits
from tq.errors import InvalidRequest, NotFound
from tq.model import step_record
from tq.model.enums import Feature, State
from tq.protocol import messages as m
from tq.store import keys
from tq.store.tables import Table

ID = task_id(1)


class Attempt:
    def __init__(self):
        self.rig = BrokerRig()
        self.peer = connect_with_task(self.rig)
        self.session = self.peer.register(types=("work", Feature.STEPS))
        (self.grant,) = self.peer.claim(self.session, 1)

    def set(self, number, name, data):
        (status,) = self.peer.call(m.Checkpoint, self.session, [], [[ID, self.grant[3], number, name, "t", data]]).items
        return status

    def record(self, row_number, number, name, data):
        row = step_record.with_extras(step_record.encode_set(bytes(16), name), value=[number, name, "t", data])
        (status,) = self.peer.call(
            m.AppendSteps, self.session, [[ID, self.grant[3], row_number, row, None, False]]
        ).items
        return status

    def read(self):
        return {name: data for name, _version, _type, data in self.peer.call(m.GetValues, ID).values}


@pytest.fixture
def attempt():
    return Attempt()


def test_only_newer_writes_of_the_current_attempt_apply(attempt):
    assert [attempt.set(5, "a", b"new"), attempt.set(4, "a", b"late"), attempt.set(1, "b", b"")] == [0, 1, 0]
    assert attempt.record(0, 3, "a", b"late record") == 0
    attempt.peer.report(attempt.session, release(attempt.grant))
    (again,) = attempt.peer.claim(attempt.session, 2)
    assert attempt.set(9, "a", b"stale") == attempt.record(1, 9, "a", b"stale") == [2, State.RUNNING]
    assert attempt.read() == {"a": b"new", "b": b""}
    attempt.grant = again
    assert attempt.set(1, "a", b"second") == 0
    attempt.rig.lose_power()
    attempt.rig.start()
    attempt.peer = attempt.rig.connect()
    assert attempt.read() == {"a": b"second", "b": b""}


def test_record_is_not_stored_without_its_value(attempt):
    for number in range(limits.TASK_VALUES_MAX):
        attempt.set(1, str(number), b"x")
    assert attempt.set(2, "more", b"x") == attempt.record(0, 2, "more", b"x") == [4, None]
    assert attempt.peer.call(m.GetSteps, ID).rows == []
    assert attempt.record(0, 2, "0", b"y") == 0
    assert attempt.read()["0"] == b"y"


@pytest.mark.parametrize("is_recorded", [False, True])
def test_value_is_stored_with_or_without_a_record(attempt, is_recorded):
    attempt.record(0, 1, "a", b"x") if is_recorded else attempt.set(1, "a", b"x")
    assert attempt.read() == {"a": b"x"}


def test_checkpoints_and_values_need_separate_requests(attempt):
    lease = [ID, attempt.grant[3], 1]
    with pytest.raises(InvalidRequest):
        attempt.peer.call(m.Checkpoint, attempt.session, [[*lease, b"x"]], [[*lease, "a", "t", b"x"]])


def test_waiting_read_ends_on_a_write_a_timeout_or_the_end_of_the_task(attempt):
    reader = attempt.rig.connect()

    def read_after(version, cause):
        rid = reader.ask(m.GetValues, ID, None, version, 1_000)
        attempt.rig.settle()
        assert not reader.has_reply(rid)
        cause()
        return reader.reply(rid)

    ((_name, version, _type, data),) = read_after(0, lambda: attempt.set(1, "a", b"x")).values
    assert data == b"x"
    assert read_after(version, lambda: attempt.rig.advance_ms(1_100)).state == State.RUNNING
    reply = read_after(version, lambda: attempt.peer.report(attempt.session, complete(attempt.grant)))
    assert (reply.state, reply.values) == (State.COMPLETED, [["a", version, "t", b"x"]])
    assert len(attempt.rig.broker.replica.waits) == 0


@pytest.mark.parametrize("is_explicit", [False, True])
def test_purge_deletes_the_values(attempt, is_explicit):
    attempt.set(1, "a", b"x")
    attempt.peer.report(attempt.session, complete(attempt.grant))
    if is_explicit:
        attempt.peer.call(m.PurgeTasks, b"p" * 16, [ID])
    else:
        attempt.rig.pause_ms(attempt.rig.broker.replica.machine.settings.finished_keep_ms + 1_000)
        attempt.rig.advance_ms(2_000)
        attempt.peer = attempt.rig.connect()
    with pytest.raises(NotFound):
        attempt.read()
    for key in (keys.value_directory(ID), keys.value_data(ID, 0)):
        assert attempt.rig.broker.txn.get(Table.KEYS, key) is None
