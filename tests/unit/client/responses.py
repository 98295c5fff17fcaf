"""A fake broker's responses to common requests."""

from typing import Any

from tests.unit.client.fake_broker import reply_created
from tests.unit.client.sync_support import TASK, grant
from tq.protocol import messages as m


def answer(request: Any) -> Any:
    """Respond to every request except GET."""
    match request:
        case m.SubmitTask():
            return reply_created(request)
        case m.RegisterWorker():
            return m.RegisterReply(request.rid, 1, 30_000, 15_000, 30_000)
        case m.ClaimTask():
            return m.ClaimReply(request.rid, 2, [grant(1)])
        case m.Subscribe():
            return m.SubscribeReply(request.rid, 8, True)
        case m.Unsubscribe():
            return m.UnsubscribeReply(request.rid)
        case m.WaitTask():
            return m.WaitReply(request.rid, 1, True, {**TASK, "state": "completed"})
    return None
