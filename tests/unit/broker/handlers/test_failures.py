"""Tests for grouping failed tasks by their error."""

import pytest

from tests.unit.broker.cost import count_bytecodes
from tests.unit.broker.rig import BrokerRig, id_of, task, task_id
from tq.broker.stats.failures import CACHE_MS
from tq.model.enums import Feature, Outcome
from tq.model.task_spec import Retry
from tq.protocol import messages as m
from tq.statemachine.views import failures
from tq.statemachine.views.failures import error_location

TRACEBACK = """\
Traceback (most recent call last):
  File "/srv/shop/{file}.py", line 12, in {name}
    post(address)
  File "/srv/.venv/lib/python3.11/site-packages/requests/api.py", line 9, in post
    raise Refused
requests.Refused: no
"""


def failed(grant, kind="Refused", name="send", message="no", *, permanent=True):
    error = [kind, message, TRACEBACK.format(file="mail", name=name)]
    return [id_of(grant), grant[3], int(Outcome.FAIL), [error, permanent, None]]


@pytest.mark.parametrize(
    ("text", "place"),
    [
        (TRACEBACK.format(file="mail", name="send"), "shop/mail.py:send"),
        ('  File "C:\\shop\\mail.py", line 3, in send\n', "shop/mail.py:send"),
        ('  File "mail.py", line 3, in <lambda>\n', "mail.py:<lambda>"),
        ('  File "/usr/lib/python3.11/json/decoder.py", line 3, in decode\n', ""),
        ("main.go:12: panic\n", ""),
        ("", ""),
    ],
)
def test_location_is_the_innermost_line_of_user_code(text, place):
    assert error_location(text) == place


def run(rig: BrokerRig, peer, outcomes) -> None:
    session = peer.register()
    for seq, (number, outcome) in enumerate(outcomes, 1):
        peer.submit(task(number, retry=Retry(3, 60_000, 2_000, 60_000, 0)))
        (grant,) = peer.claim(session, seq)
        peer.report(session, outcome(grant))
        rig.advance_ms(1_000)


def test_similar_failures_form_one_group():
    rig = BrokerRig()
    peer = rig.connect()
    run(
        rig,
        peer,
        [
            (1, lambda grant: failed(grant, message="first")),
            (2, lambda grant: failed(grant, message="later")),
            (3, lambda grant: failed(grant, permanent=False)),
            (4, lambda grant: failed(grant, name="receive")),
            (5, lambda grant: failed(grant, kind="Late", permanent=False)),
        ],
    )
    reply = peer.call(m.Failures)
    groups = {(row["error"], row["place"]): (row["dead"], row["retrying"]) for row in reply.failures}
    assert groups == {
        ("Refused", "shop/mail.py:send"): (2, 1),
        ("Refused", "shop/mail.py:receive"): (1, 0),
        ("Late", "shop/mail.py:send"): (0, 1),
    }
    first = reply.failures[0]
    assert (first["queue"], first["type"], first["example"], first["message"]) == ("default", "work", task_id(3), "no")
    assert first["last_ms"] - first["first_ms"] >= 2_000
    assert (len(first["lately"]), sum(first["lately"])) == (12, 3)
    assert reply.is_whole


def test_first_time_is_that_of_the_earliest_attempt_with_the_same_error():
    rig = BrokerRig()
    peer = rig.connect()
    peer.submit(task(1, retry=Retry(9, 60_000, 1_000, 60_000, 0)))
    for seq, kind in enumerate(["Late", "Refused", "Late", "Refused"], 1):
        rig.advance_ms(61_000)
        session = peer.register(seq)
        (grant,) = peer.claim(session, 1)
        peer.report(session, failed(grant, kind=kind, permanent=False))
    (group,) = peer.call(m.Failures).failures
    assert group["error"] == "Refused"
    assert group["last_ms"] - group["first_ms"] == pytest.approx(122_000, abs=1_000)


def test_tasks_are_counted_as_compensated_once_their_compensation_starts():
    rig = BrokerRig()
    peer = rig.connect()
    session = peer.register(types=("work", *Feature))
    peer.submit(task(1, retry=Retry(attempts_max=1)))
    (grant,) = peer.claim(session, 1)
    peer.call(m.AppendSteps, session, [[id_of(grant), grant[3], 0, b"row", task(2, "refund"), False]])
    peer.report(session, failed(grant, permanent=False))
    assert peer.call(m.Failures, True).failures[0]["compensated"] == 0
    peer.call(m.CancelTask, [task_id(1)], 0)
    rig.advance_ms(CACHE_MS)
    (group,) = peer.call(m.Failures, True).failures
    assert (group["dead"], group["compensated"]) == (1, 1)
    assert "compensated" not in peer.call(m.Failures).failures[0], "released clients reject unknown keys"


def test_failures_older_than_an_hour_are_not_in_the_trend():
    rig = BrokerRig()
    peer = rig.connect()
    run(rig, peer, [(1, failed)])
    rig.advance_ms(2 * 3_600_000)
    (group,) = peer.call(m.Failures).failures
    assert (group["dead"], sum(group["lately"])) == (1, 0)


def test_retry_can_select_exactly_one_group():
    rig = BrokerRig()
    peer = rig.connect()
    run(rig, peer, [(1, failed), (2, lambda grant: failed(grant, name="receive"))])
    selected = {"error": "Refused", "place": "shop/mail.py:receive"}
    assert [row["id"] for row in peer.call(m.ListTasks, selected).tasks] == [task_id(2)]
    peer.call(m.RetryTasks, b"o" * 16, None, selected)
    rig.advance_ms(1_000)
    assert (peer.state(task_id(1)), peer.state(task_id(2))) == ("dead", "pending")


def test_only_the_latest_failures_are_scanned(monkeypatch):
    monkeypatch.setattr(failures, "SCANNED_MAX", 2)
    rig = BrokerRig()
    peer = rig.connect()
    run(rig, peer, [(number, failed) for number in (1, 2, 3)])
    reply = peer.call(m.Failures)
    assert ([row["dead"] for row in reply.failures], reply.is_whole) == ([2], False)


def test_scanned_failures_are_cached():
    rig = BrokerRig()
    peer = rig.connect()
    run(rig, peer, [(number, failed) for number in range(1, 41)])
    first = count_bytecodes(lambda: peer.call(m.Failures))
    before = peer.call(m.Failures).failures
    rig.advance_ms(CACHE_MS)
    assert count_bytecodes(lambda: peer.call(m.Failures)) < first / 3
    assert peer.call(m.Failures).failures == before
    peer.call(m.RetryTasks, b"o" * 16, [task_id(1)])
    rig.advance_ms(CACHE_MS)
    assert peer.call(m.Failures).failures[0]["dead"] == 39
