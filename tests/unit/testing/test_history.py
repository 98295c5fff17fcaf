"""The recorded history of clients and handlers, and the detection of each kind of violation in it."""

from typing import Any

import attrs
import pytest

from tests.unit.testing.handlers import CallLog, create_handlers
from tq import BrokerUnavailable, Retry
from tq.sim.checkers.violation import InvariantViolation
from tq.testing import MemoryBroker, cluster, memory_broker
from tq.testing.history import HistoryRecorder


def history_of(simulation: Any) -> HistoryRecorder:
    recorder = simulation._history
    assert isinstance(recorder, HistoryRecorder)
    return recorder


def busy(broker: MemoryBroker) -> None:
    """Submit, cancel, read, retry and purge some tasks."""
    client = broker.client
    broker.worker(create_handlers(CallLog()))
    ids = [client.submit("echo", str(number).encode(), priority=50 + number).id for number in range(5)]
    client.submit("fail", b"no", retry=Retry(max_attempts=2))
    gone = client.submit("echo", delay=500)
    client.cancel(gone.id)
    client.submit("echo", b"k", idempotency_key="k")
    client.submit("echo", b"k", idempotency_key="k")
    broker.run_until_done()
    for id in ids:
        client.get(id)
    client.retry(gone.id)
    client.purge(ids[0])
    broker.run_until_done()


def test_history_records_all_requests() -> None:
    with memory_broker() as broker:
        busy(broker)
        records = history_of(broker).records
        assert len(records.submits) == 9
        assert [submit.answer for submit in records.submits].count("duplicate") == 1
        assert len(records.grants) == len(records.reports) == 9
        assert len(records.reads) == 5
        assert {change.verb: change.state for change in records.changes} == {
            "cancel": "cancelled",
            "retry": "pending",
            "purge": "completed",
        }


def run_with_corrupted_history(case: str) -> None:
    with memory_broker() as broker:
        busy(broker)
        records = history_of(broker).records
        match case:
            case "invented":
                records.submits = [one for one in records.submits if one.type != "fail"]
            case "outcome":
                records.reports = [attrs.evolve(one, body="00") if one.body else one for one in records.reports]
            case "fence":
                records.grants.append(records.grants[-1])
            case "read":
                records.reads.append(attrs.evolve(records.reads[1], state="pending"))
            case "duplicate":
                start = history_of(broker).next_timestamp()
                records.submits.append(attrs.evolve(records.submits[1], start=start, end=start + 1))
            case "count":
                records.grants[1] = attrs.evolve(records.grants[1], attempt=7)


@pytest.mark.parametrize("case", ["invented", "outcome", "fence", "read", "duplicate", "count"])
def test_violation_is_detected(case: str) -> None:
    with pytest.raises(InvariantViolation, match=rf"bug in tq:\n(.|\n)*{case}"):
        run_with_corrupted_history(case)


def test_unanswered_request_may_have_been_applied() -> None:
    with cluster(3) as nodes:
        nodes.kill("n1")
        nodes.kill("n2")
        with pytest.raises(BrokerUnavailable):
            nodes.client.submit("echo", request_timeout=5)
        assert history_of(nodes).records.submits[-1].answer is None


def test_task_removed_by_retention_is_not_lost() -> None:
    with memory_broker() as broker:
        broker.worker(create_handlers(CallLog()))
        submitted = broker.client.submit("echo", result_ttl=60)
        broker.advance(3_600)
        assert broker.client.get(submitted.id).result is None
        broker.advance(40 * 86_400)
        assert not broker.client.list().tasks, "it is gone, and nobody complains"
