"""The declaration of an app's schedules, once per session and with retries."""

from typing import Any

import pytest

from tests.unit.worker.rig import CoreRig
from tq.errors import BrokerUnavailable, InvalidRequest, PermissionDenied, to_wire
from tq.model.manifest import Manifest
from tq.protocol import messages as m
from tq.worker.session.schedules import SCHEDULE_REJECTED_EVENT

CRONS: list[tuple[str, dict[str, Any]]] = [("nightly", {"expression": "@daily"}), ("hourly", {"expression": "@hourly"})]


@pytest.fixture
def rig() -> CoreRig:
    return CoreRig(manifest=Manifest(schedules=CRONS))


def declared(out: list[m.Message]) -> list[m.DeclareCrons]:
    return [message for message in out if isinstance(message, m.DeclareCrons)]


def advance_connected(rig: CoreRig, ms: int) -> list[m.Message]:
    """Advance time while the broker stays responsive, and return the messages sent."""
    out = []
    for _ in range(ms // 500):
        out += rig.advance(500)
        rig.core.on_message(m.ClaimReply(rig.core.claimer.rid or 0, 1, []))
    return out


def opened(rig: CoreRig) -> m.DeclareCrons:
    rig.connect()
    rig.register()
    (request,) = declared(rig.step())
    return request


def test_each_session_declares_all_schedules(rig: CoreRig) -> None:
    request = opened(rig)
    assert request.session == rig.core.session
    assert request.crons == [list(cron) for cron in CRONS]
    rig.core.on_message(m.DeclareCronsReply(request.rid, 1, [None, to_wire(InvalidRequest("no such zone"))]))
    assert (SCHEDULE_REJECTED_EVENT, {"name": "hourly", "error": "no such zone"}) in rig.core.log_events
    assert declared(advance_connected(rig, 300_000)) == []
    assert rig.core.session is not None
    rig.core.on_session_lost(rig.core.session)
    rig.register()
    assert declared(rig.step())


def test_temporary_error_is_retried_and_permanent_one_logged(rig: CoreRig) -> None:
    request = opened(rig)
    rig.reject(request.rid, BrokerUnavailable("not now"))
    (again,) = declared(advance_connected(rig, 1_500))
    rig.reject(again.rid, PermissionDenied("not yours"))
    assert (SCHEDULE_REJECTED_EVENT, {"name": "all", "error": "not yours"}) in rig.log_events
    assert declared(advance_connected(rig, 300_000)) == []
    assert rig.core.session is not None


def test_unanswered_declaration_is_resent_after_reconnecting(rig: CoreRig) -> None:
    opened(rig)
    rig.core.on_disconnected()
    rig.connect()
    assert declared(rig.step())


def test_app_without_schedules_declares_nothing() -> None:
    rig = CoreRig()
    rig.connect()
    rig.register()
    assert declared(rig.step()) == []
