"""A worker with a batch task."""

from tests.unit.worker.rig import CoreRig, create_grant, create_handlers, only_message
from tq.model.batches import BatchRule
from tq.model.enums import UNSTARTED
from tq.protocol import messages as m


def create_rig(concurrency):
    handlers = create_handlers()
    handlers.mark_batch("t", BatchRule(4, 100))
    return CoreRig(concurrency, handlers=handlers)


def item_grant(number, first):
    grant = create_grant(number)
    return [*grant, *[None] * (11 - len(grant)), first]


def test_a_batch_takes_one_slot_and_is_returned_if_none_is_free():
    rig = create_rig(concurrency=1)
    claim = rig.open()
    grants = [item_grant(number, first) for number, first in ((1, 1), (2, 1), (3, 3), (4, 3))]
    rig.core.on_message(m.ClaimReply(claim.rid, 1, grants))
    report = only_message(rig.step(), m.TaskResult)
    assert [len(batch.items) for batch in rig.started] == [2]
    assert [kind for _id, _fence, kind, _body in report.items] == [UNSTARTED] * 2
    assert len(rig.core.attempts.list_for_heartbeat()) == 4
