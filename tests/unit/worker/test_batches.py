"""A worker with a batch task, on clusters with and without batches."""

from tests.unit.worker.rig import CoreRig, create_grant, create_handlers, only_message
from tq.model.batches import BatchRule
from tq.model.enums import UNSTARTED
from tq.protocol import messages as m
from tq.protocol.outcomes import FailureBody, build_failure
from tq.worker.core import SINGLE_ITEMS_EVENT
from tq.worker.session.feature_check import RECHECKS


def create_rig(features, concurrency=2):
    handlers = create_handlers()
    handlers.mark_batch("t", BatchRule(4, 100))
    rig = CoreRig(concurrency, handlers=handlers, features=features)
    for _ in range(RECHECKS):  # The next connection shows for certain which features the cluster has.
        rig.connect()
    return rig


def item_grant(number, first):
    grant = create_grant(number)
    return [*grant, *[None] * (11 - len(grant)), first]


def test_an_older_cluster_gets_no_declaration_and_only_ordinary_failures():
    rig = create_rig([])
    rig.connect()
    assert rig.expect_message(m.RegisterWorker).batches is None
    assert SINGLE_ITEMS_EVENT in rig.events()
    rig = create_rig([])
    first, _second = rig.reply_with_grants(rig.open(), create_grant(1), create_grant(2))
    assert len(first.items) == 1
    rig.core.on_finished(first, build_failure("ValueError", "bad", ""))
    [(_id, _fence, _kind, body)] = only_message(rig.step(), m.TaskResult).items
    assert not FailureBody.decode(body).is_shared


def test_a_batch_takes_one_slot_and_is_returned_if_none_is_free():
    rig = create_rig(["batches", "slots"], concurrency=1)
    claim = rig.open()
    grants = [item_grant(number, first) for number, first in ((1, 1), (2, 1), (3, 3), (4, 3))]
    rig.core.on_message(m.ClaimReply(claim.rid, 1, grants))
    report = only_message(rig.step(), m.TaskResult)
    assert [len(batch.items) for batch in rig.started] == [2]
    assert [kind for _id, _fence, kind, _body in report.items] == [UNSTARTED] * 2
    assert len(rig.core.attempts.list_for_heartbeat()) == 4
