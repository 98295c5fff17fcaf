"""The validation of a worker's settings before it connects."""

from typing import Any

import attrs
import pytest

from tests.unit.worker.rig import CoreRig
from tq.errors import ConfigError, SessionLost
from tq.model.manifest import LimitDeclaration, Manifest
from tq.protocol import messages as m
from tq.protocol.codec import decode, encode
from tq.worker.handlers import Handlers
from tq.worker.session.registration import validate_settings
from tq.worker.settings import WorkerSettings

GOOD = WorkerSettings("w", ["default"], 4, 1_000, {"host": "caf\udce9", "pid": 1})


def test_valid_settings_can_be_encoded() -> None:
    settings = validate_settings(GOOD, ["t"])
    message = m.RegisterWorker(1, bytes(16), settings.name, ["t"], settings.queues, settings.info)
    frame = encode(message)
    assert decode(frame[4], frame[5:]) == message
    assert settings.info == {"host": "caf?", "pid": 1}


@pytest.mark.parametrize(
    ("change", "types", "fragment"),
    [
        ({"name": ""}, ["t"], "worker name has 0 characters"),
        ({"name": "n" * 129}, ["t"], "has 129 characters: it must have 1 to 128"),
        ({"name": "\udce9"}, ["t"], "worker name .*UTF-8"),
        ({"name": "a\nb"}, ["t"], "worker name .*control characters"),
        ({"queues": ["q" * 129]}, ["t"], "queue 'qqq"),
        ({"queues": [f"q{n}" for n in range(101)]}, ["t"], "101 queues.* 100.*--queues"),
        ({"concurrency": 0}, ["t"], "concurrency is 0"),
        ({}, [f"t{n}" for n in range(1_001)], "1,001 task types.* 1,000"),
        ({}, ["\ud800"], "task type '.ud800' .*UTF-8"),
    ],
)
def test_invalid_settings_are_rejected_with_advice(change: dict[str, Any], types: list[str], fragment: str) -> None:
    with pytest.raises(ConfigError, match=fragment):
        validate_settings(attrs.evolve(GOOD, **change), types)


@pytest.mark.parametrize("content_type", ["x" * 129, "\ud800", None])
def test_content_type_is_validated_at_registration(content_type: Any) -> None:
    with pytest.raises(ConfigError, match=r"content_type=.*at most 128 characters"):
        Handlers().register("t", lambda payload, ctx: None, content_type=content_type)


# ---- Session lost at registration ----
# A registration takes several log entries, so its session can be missing when a declaration is applied.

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
