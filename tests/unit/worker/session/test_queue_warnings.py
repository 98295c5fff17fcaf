"""Warnings about misspelled names in ``--queues``."""

from typing import Any

import pytest

from tests.unit.worker.rig import CoreRig, only_message
from tq.errors import Backpressure
from tq.protocol import messages as m
from tq.worker.session.queue_warnings import UNKNOWN_QUEUE_EVENT, QueueNameChecker

SUGGESTION = "Did you mean 'mail'?"


def warnings_for(typed: list[str], app_queues: list[str], broker_queues: list[str]) -> list[tuple[str, bool]]:
    """Return each queue that gets a warning, and whether the warning suggests "mail"."""
    checker = QueueNameChecker(typed, app_queues)
    if not checker:
        return []
    reply = m.QueuesReply(checker.create_request(7).rid, 1, [{"name": name} for name in broker_queues])
    return [(values["queue"], SUGGESTION in values["hint"]) for values in checker.on_reply(reply)]


@pytest.mark.parametrize(
    ("typed", "app_queues", "broker_queues", "expected"),
    [
        (["mial"], ["mail"], [], [("mial", True)]),  # Similar to one of the app's queues.
        (["mial"], ["default"], ["mail", "other"], [("mial", True)]),  # Similar to one of the cluster's queues.
        (["zebra"], ["default"], ["mail"], [("zebra", False)]),
        (["mail", "mial", "zebra"], ["mail"], ["x"], [("mial", True), ("zebra", False)]),
        (["mail"], ["mail"], ["x"], []),
        (["mail"], ["default"], ["mail"], []),
        (["default"], ["mail"], ["mail"], []),
        (["zebra"], ["default"], [], []),  # The first worker of a new cluster.
        ([], ["mail"], ["x"], []),
    ],
)
def test_queue_unknown_to_app_and_cluster_is_reported(
    typed: list[str], app_queues: list[str], broker_queues: list[str], expected: list[tuple[str, bool]]
) -> None:
    assert warnings_for(typed, app_queues, broker_queues) == expected


def opened(**settings: Any) -> tuple[CoreRig, list[m.Message]]:
    rig = CoreRig(**settings)
    rig.connect()
    return rig, rig.step()


def test_check_is_sent_with_the_registration_and_warns_once() -> None:
    rig, sent = opened(explicit_queues=("mial",), app_queues=("mail",))
    only_message(sent, m.RegisterWorker)
    request = only_message(sent, m.Queues)
    rig.core.on_message(m.QueuesReply(request.rid, 1, [{"name": "mail"}]))
    rig.step()
    assert [event for event in rig.events() if event == UNKNOWN_QUEUE_EVENT] == [UNKNOWN_QUEUE_EVENT]
    rig.core.on_disconnected()
    rig.connect()
    assert [type(message) for message in rig.step()] == [m.RegisterWorker]


def test_lost_or_rejected_check_is_repeated() -> None:
    rig, sent = opened(explicit_queues=("mial",))
    assert rig.reject(only_message(sent, m.Queues).rid, Backpressure("not now")) == []
    rig.core.on_disconnected()
    rig.connect()
    sent = rig.step()
    only_message(sent, m.RegisterWorker)
    only_message(sent, m.Queues)


def test_no_check_without_explicit_queues() -> None:
    assert [type(message) for message in opened(app_queues=("mail",))[1]] == [m.RegisterWorker]
