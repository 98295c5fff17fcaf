"""A registration takes several log entries, so its session can be missing when a declaration is applied."""

from tests.unit.worker.rig import CoreRig
from tq.errors import SessionLost
from tq.model.manifest import LimitDeclaration, Manifest
from tq.protocol import messages as m

DECLARED = [["api", "rate", "1/s"]]


def test_worker_registers_again_if_its_session_is_lost_during_the_registration():
    rig = CoreRig(manifest=Manifest(limits=[LimitDeclaration(*row) for row in DECLARED]))
    rig.connect()
    request = rig.expect_message(m.RegisterWorker)
    sent = rig.reject(request.rid, SessionLost("the session has ended")) + rig.advance(1_000)
    assert rig.core.failure is None
    (repeated,) = [message for message in sent if isinstance(message, m.RegisterWorker)]
    assert repeated.limits == DECLARED
    rig.core.on_message(m.RegisterReply(repeated.rid, 1, 30_000, 15_000, 30_000))
    assert rig.core.session == repeated.session
