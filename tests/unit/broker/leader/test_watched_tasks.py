"""Tests that a hook's grant includes the watched task only where that is small and the worker may read it."""

import pytest

from tests.unit.broker.rig import BrokerRig, complete, fail, task, task_id
from tq import limits
from tq.auth.permissions import ROLES, Permission, QueueScope
from tq.broker.core.principal import Principal
from tq.model.enums import Feature
from tq.model.hooks import WatchedTask
from tq.model.task_spec import Spec, encode
from tq.protocol import messages as m
from tq.protocol.grants import decode_grants

SESSION = b"s" * 16
HOOK = ["work", ["default"], ["completed", "dead"], encode(Spec(bytes(16), "hook", b"", "hooks"))]


@pytest.fixture
def rig():
    return BrokerRig()


def claim_hook(rig, *, end=complete, payload=b"x", features=(Feature.WATCHED,), principal=None):
    peer = rig.connect()
    peer.call(m.RegisterWorker, SESSION, "w", ["hook", *features], ["hooks"], hooks=[HOOK])
    peer.submit(task(1, payload=payload))
    session = peer.register()
    peer.report(session, end(*peer.claim(session, 1)))
    rig.advance_ms(100)
    peer.connection.principal = principal or peer.connection.principal
    (grant,) = decode_grants(peer.claim(SESSION, 1))
    return grant.watched and WatchedTask(*grant.watched)


def test_grant_has_the_result(rig):
    watched = claim_hook(rig, principal=Principal("w", None, ROLES["worker"], QueueScope(("hooks", "default"))))
    assert (watched.spec, watched.state, watched.result[1], watched.error) == (task(1), "completed", b"done", None)


def test_grant_has_the_same_error_as_a_read(rig):
    watched = claim_hook(rig, end=lambda grant: fail(grant, permanent=True))
    view = rig.connect().get(task_id(1))
    assert (watched.state, watched.reason, watched.error) == ("dead", "permanent", view["error"])


@pytest.mark.parametrize(
    "case",
    [
        {"features": ()},
        {"principal": Principal("w", None, Permission.WORK)},
        {"principal": Principal("w", None, ROLES["worker"], QueueScope(("hooks",)))},
        {"payload": bytes(limits.WATCHED_SPEC_BYTES_MAX)},
        {"end": lambda grant: complete(grant, bytes(limits.GRANT_WATCHED_BYTES_MAX))},
    ],
    ids=["older worker", "no permission", "hidden queue", "large payload", "large result"],
)
def test_other_hooks_must_read_the_task(rig, case):
    assert claim_hook(rig, **case) is None
