"""The rules for a saga's children change the state only from their log format on."""

import uuid

import pytest

from tests.unit.statemachine.driver import Driver, id_of
from tq.model import cleanup_rows
from tq.model.enums import STEP_HEADER, Feature
from tq.model.task_spec import ON_DONE, Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.durable import interruptions, step_log
from tq.statemachine.log_formats import FORMAT
from tq.statemachine.replay_only import CLEANUP_FORMAT
from tq.store import keys
from tq.store.tables import Table

SAGA, CHILD, UNDO = 1, 2, 10
formats = pytest.mark.parametrize("format_", [CLEANUP_FORMAT, FORMAT])


def running_child(format_, step_id=CHILD):
    """Start a saga and its child, and return the driver and their fencing tokens."""
    d = Driver(format_=format_)
    d.open_session(types=("echo", *Feature))
    d.submit(SAGA)
    ((id, fence),) = d.claim()
    headers = ((STEP_HEADER, str(uuid.UUID(bytes=id_of(step_id)))),)
    undo = encode(Spec(id_of(UNDO), "echo", b"", headers=headers, depends_on=((id_of(CHILD), ON_DONE),)))
    rows = [(cleanup_rows.START_ROW, None), (b"begun", undo)]
    d.execute(c.StepsAppend([[id, fence, number, *row, False] for number, row in enumerate(rows)]))
    d.execute(c.SubmitChildren([encode(Spec(id_of(CHILD), "echo", b""))], parent=id))
    ((_child, child_fence),) = d.claim()
    return d, fence, child_fence


def compensate_dead_child(d, fence, child_fence):
    d.fail(id_of(CHILD), child_fence, permanent=True)
    d.fail(id_of(SAGA), fence, permanent=True)
    d.complete(*d.claim()[0])


def retry_child(d):
    d.execute(c.Retry(d.new_operation_id(), [id_of(CHILD)]))
    return d.state(CHILD)


@formats
def test_lost_lease_of_a_child_holds_its_saga(format_):
    d, _fence, child_fence = running_child(format_)
    d.execute(c.LeasesExpire([[id_of(CHILD), child_fence]]))
    assert bool(step_log.read_header_of(d.txn, id_of(SAGA)).held_until_ms) == (format_ == FORMAT)


@formats
def test_workers_report_holds_the_saga_in_both_formats(format_):
    d, _fence, _child_fence = running_child(format_)
    assert interruptions.list_to_hold(d.txn, [(id_of(CHILD), False)]) == [id_of(SAGA)]


@formats
def test_retry_is_rejected(format_):
    d, *fences = running_child(format_)
    compensate_dead_child(d, *fences)
    is_marked = d.txn.get(Table.KEYS, keys.compensated_child(id_of(CHILD))) is not None
    assert (is_marked, retry_child(d)) == ((True, "dead") if format_ == FORMAT else (False, "pending"))


def test_child_that_was_compensated_before_the_upgrade_is_protected_afterwards():
    d, *fences = running_child(CLEANUP_FORMAT)
    compensate_dead_child(d, *fences)
    d.format = FORMAT
    d.execute(c.FormatUpgrade())
    assert retry_child(d) == "dead"


def test_ordinary_dependency_of_a_steps_compensation_is_not_a_child():
    d, *fences = running_child(FORMAT, step_id=99)
    compensate_dead_child(d, *fences)
    assert retry_child(d) == "pending"
