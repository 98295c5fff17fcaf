"""Which rejections report that an earlier copy of their request may have been applied."""

from typing import Any

import pytest

from tests.unit.client.rig import CoreRig
from tq import errors
from tq.client.ids import to_text
from tq.client.models import Changed
from tq.client.operations.submits import decode_submit_reply, raise_if_rejected
from tq.client.requests import Call, RequestFactory
from tq.model.enums import SubmitOutcome
from tq.model.task_spec import Spec, encode
from tq.protocol import messages as m
from tq.web.api.responses import build_problem

IDS = [b"a" * 16, b"b" * 16]
SPECS = [encode(Spec(id, "charge", b"")) for id in IDS]
FIRST_ID = to_text(IDS[0])
FULL, CONFLICT, NOT_DONE = (
    [int(SubmitOutcome[cls.code]), None, None, errors.to_wire(cls(cls.code))]
    for cls in (errors.QueueFull, errors.Conflict, errors.NotDone)
)


def submit(rid: int) -> m.Message:
    return m.SubmitTask(rid, SPECS[:1])


def resend(make_request: RequestFactory, first_error: errors.TqError | None = None) -> tuple[CoreRig, Call, int]:
    """Start a call whose first copy gets this error or loses its connection. The last value is the request ID."""
    rig = CoreRig()
    call = rig.core.start(make_request, rig.clock.monotonic_ms() + 5_000)
    rig.connect()
    (request,) = rig.read()
    if first_error is None:
        rig.core.on_connection_lost("reset")
        rig.connect()
    else:
        rig.reply_error(request.rid, first_error)
        rig.clock.advance_ms(200)
        rig.step()
    (request,) = rig.read()
    return rig, call, request.rid


@pytest.mark.parametrize("code", ["DISK_FULL", "BACKPRESSURE", "RATE_LIMITED", "PERMISSION_DENIED", "INVALID"])
@pytest.mark.parametrize(
    ("first_error", "done"),
    [
        (None, "unknown"),
        (errors.BrokerUnavailable(""), "unknown"),
        (errors.NotLeader(""), "no"),
        (errors.RateLimited(""), "no"),
    ],
)
def test_rejection_keeps_its_class(code: str, first_error: errors.TqError | None, done: str) -> None:
    rig, call, rid = resend(submit, first_error)
    rig.reply_error(rid, errors.ERRORS[code]("no", retry_after=60))
    assert (type(call.error), call.error.retry_after) == (errors.ERRORS[code], 60)
    assert build_problem(call.error)[1]["done"] == done
    assert (FIRST_ID in str(call.error)) == (done == "unknown")


@pytest.mark.parametrize(
    ("make_request", "detail"),
    [
        (lambda rid: m.CancelTask(rid, IDS[:1], 0), {"sent": True, "ids": [FIRST_ID]}),
        (lambda rid: m.RunAgain(rid, *IDS, []), {"sent": True, "ids": [FIRST_ID]}),
        (lambda rid: m.Signal(rid, IDS[1], SPECS[0], "paid", "", b""), {"sent": True, "ids": [FIRST_ID]}),
        (lambda rid: m.Signal(rid, IDS[1], "key", "paid", "", b""), {"sent": True}),
        (lambda rid: m.Hooks(rid, "charge"), {"sent": True}),
        (m.Hooks, {}),
        (m.Workers, {}),
    ],
)
def test_only_writes_are_marked(make_request: RequestFactory, detail: dict[str, Any]) -> None:
    rig, call, rid = resend(make_request)
    rig.reply_error(rid, errors.PermissionDenied("no"))
    assert call.error.detail == detail


def test_rejected_handshake_marks_only_the_calls_that_were_sent() -> None:
    rig, sent, _rid = resend(submit)
    rig.reply_error(None, errors.Unauthenticated("revoked"))
    unsent = rig.core.start(submit, None)
    rig.clock.advance_ms(1_000)
    rig.step()
    rig.core.on_rejected(errors.Unauthenticated("revoked"))
    assert [(call.error.code, call.error.detail.get("sent")) for call in (sent, unsent)] == [
        ("UNAUTHENTICATED", True),
        ("UNAUTHENTICATED", None),
    ]


@pytest.mark.parametrize(
    ("is_atomic", "items", "outcomes"),
    [
        (False, [0, FULL], ["created", "unknown"]),
        (False, [CONFLICT, FULL], ["conflict", "unknown"]),
        (True, [NOT_DONE, FULL], ["unknown", "unknown"]),
        (True, [NOT_DONE, CONFLICT], ["not_done", "conflict"]),
    ],
)
def test_items_of_a_submission(is_atomic: bool, items: list[Any], outcomes: list[str]) -> None:
    rig, call, rid = resend(lambda rid: m.SubmitTask(rid, SPECS, is_atomic))
    rig.reply(m.SubmitReply(rid, 1, items))
    results = decode_submit_reply(call.reply, IDS)
    assert [result.outcome for result in results] == outcomes
    if is_atomic:
        with pytest.raises(errors.BatchRefused, match=results[1].error.code) as caught:
            raise_if_rejected(results)
        assert ("sent" in caught.value.detail) == ("unknown" in outcomes)


def test_items_of_a_change() -> None:
    rig, call, rid = resend(lambda rid: m.CancelTask(rid, IDS, 0))
    rig.reply(m.CancelReply(rid, 1, [[None, errors.to_wire(errors.NotFound("no"))], [1, None]]))
    missing, changed = map(Changed.of, IDS, call.reply.items, strict=False)
    assert (missing.error.detail, changed.error) == ({"sent": True, "ids": [FIRST_ID]}, None)
