"""Single submissions that are proposed together get the same responses as when each is handled separately."""

from typing import Any

import pytest

from tests.unit.broker.handlers.batches import Request, send_together, submission
from tests.unit.broker.rig import BrokerRig, task, task_id
from tq import limits
from tq.auth import api_keys
from tq.broker.handlers import single_submissions
from tq.broker.leader.name_admission import NameAdmission
from tq.errors import Backpressure, DiskFull
from tq.protocol import messages as m
from tq.sim.random import SeededRandom


def observe(requests: list[Request]) -> tuple[Any, ...]:
    """Return the responses to a batch of requests, and the resulting tasks and statistics."""
    rig = BrokerRig()
    peers = [rig.connect() for _ in requests]
    peers[0].submit(task(100))
    rids = send_together(rig, peers, requests)
    rig.clock.advance_ms(7)
    rig.settle()
    return (
        [peer.answers[rid] for peer, rid in zip(peers, rids, strict=True)],
        peers[0].call(m.ListTasks, {}),
        rig.broker.statistics.counters.submit_latency.as_dict(),
        rig.broker.leadership.proposer.statistics(),
    )


IRREGULAR = {
    "ordinary": submission(task(9)),
    "malformed": submission(b"junk"),
    "empty": submission(),
    "repeat": submission(task(100)),
    "conflict": submission(task(100, payload=b"other")),
    "repeat within the batch": submission(task(1)),
    "conflict within the batch": submission(task(1, payload=b"other")),
    "secret": submission(task(9, tags=(api_keys.new(SeededRandom(7)).text,))),
    "large": submission(task(9, payload=b"x" * single_submissions.SPEC_BYTES_MAX)),
    "delayed": submission(task(9, delay_ms=1_000)),
    "fair key": submission(task(9, fair_key="tenant")),
    "earlier dependency": submission(task(9, depends_on=(task_id(1),))),
    "later dependency": submission(task(9, depends_on=(task_id(4),))),
    "atomic": submission(task(9), b"junk", atomic=True),
    "cancellation": (m.CancelTask, [task_id(2), task_id(3)], 0),
}


@pytest.mark.parametrize("name", IRREGULAR)
def test_merging_changes_no_response(monkeypatch, name):
    requests = [submission(task(1)), submission(task(2)), IRREGULAR[name], submission(task(3)), submission(task(4))]
    merged = observe(requests)
    assert [merged[0][position].items for position in (0, 1, 3, 4)] == [[0]] * 4
    monkeypatch.setattr(single_submissions, "SPEC_BYTES_MAX", 0)
    assert merged == observe(requests)


@pytest.mark.parametrize(("requests_max", "commands"), [(128, 1), (2, 3)])
def test_single_submissions_share_a_command(monkeypatch, requests_max, commands):
    monkeypatch.setattr(single_submissions, "REQUESTS_MAX", requests_max)
    rig = BrokerRig()
    send_together(rig, [rig.connect() for _ in range(5)], [submission(task(number)) for number in range(5)])
    assert rig.broker.leadership.proposer.statistics().queued_commands == commands


def test_submissions_stay_separate_near_the_name_limit(monkeypatch):
    monkeypatch.setattr(NameAdmission, "is_near_limit", True)
    rig = BrokerRig()
    send_together(rig, [rig.connect(), rig.connect()], [submission(task(1)), submission(task(2, queue="new"))])
    assert rig.broker.leadership.proposer.statistics().queued_commands == 2


def test_full_disk_rejects_each_request(monkeypatch):
    rig = BrokerRig()
    peers = [rig.connect(), rig.connect()]
    monkeypatch.setattr(rig.broker.leadership, "is_disk_full", lambda: True)
    rids = send_together(rig, peers, [submission(task(1)), submission(task(2))])
    assert [type(peer.error(rid)) for peer, rid in zip(peers, rids, strict=True)] == [DiskFull] * 2


def test_lost_leadership_fails_each_request():
    rig = BrokerRig()
    peers = [rig.connect(), rig.connect()]
    rids = send_together(rig, peers, [submission(task(1)), submission(task(2))])
    rig.broker.leadership.proposer.on_leadership_lost(None)
    rig.broker.flush()
    assert all(peer.error(rid).retryable for peer, rid in zip(peers, rids, strict=True))


def test_disconnected_client_affects_no_other():
    rig = BrokerRig()
    closed, other = rig.connect(), rig.connect()
    _, rid = send_together(rig, [closed, other], [submission(task(1)), submission(task(2))])
    closed.connection.close()
    assert other.reply(rid).items == [0]
    assert other.state(task_id(1)) == "pending"


def test_workers_submissions_count_toward_the_queue_limit(monkeypatch):
    rig = BrokerRig()
    worker = rig.connect()
    worker.heartbeat(worker.register())
    monkeypatch.setattr(limits, "PROPOSER_QUEUE_COMMANDS_MAX", 4)
    rids = send_together(rig, [worker] * 5, [submission(task(number)) for number in range(5)])
    assert isinstance(worker.error(rids[-1]), Backpressure)


def test_share_is_not_renewed_while_merged_submissions_are_queued():
    rig = BrokerRig(has_late_sync=True)
    peer = rig.connect()
    peer.ask(*submission(task(0)))
    rig.settle()
    for number in range(1, 300):
        peer.ask(*submission(task(number)))
    rig.settle()
    assert len(rig.broker.dispatcher.admission) > 150
