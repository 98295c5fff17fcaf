"""The worker's own metrics, recorded by a worker core on a virtual clock."""

import re
from pathlib import Path

import pytest

from tests.unit.worker.rig import CoreRig, create_grant, create_health
from tq import App
from tq.attempt.outcomes import STOPPED_OUTCOME, outcome_of_crash
from tq.model.enums import COMPLETE, SNOOZE, UNSTARTED
from tq.protocol import messages as m
from tq.protocol.outcomes import AttemptOutcome, build_failure
from tq.worker.attempts.tracker import STOP_GRACE_MS
from tq.worker.metrics import task_metrics
from tq.worker.metrics.task_metrics import TaskMetrics, list_expected_labels

COMPLETED: AttemptOutcome = (COMPLETE, ["", b""])


class Rig(CoreRig):
    """A worker core with metrics."""

    def __init__(self, expected_labels=()) -> None:
        super().__init__(4)
        self.core.attempts.observer = self.metrics = TaskMetrics(create_health(self), expected_labels)

    def samples(self, name: str) -> dict[tuple[str, ...], float]:
        """Return the values of the samples called ``name``, by their label values."""
        samples = [sample for family in self.metrics.collect() for sample in family.samples]
        return {tuple(sample.labels.values()): sample.value for sample in samples if sample.name == name}

    def attempts(self) -> dict[tuple[str, ...], float]:
        return {labels: count for labels, count in self.samples("tq_worker_attempts_total").items() if count}


@pytest.mark.parametrize(
    ("outcome", "label"),
    [
        (COMPLETED, "completed"),
        (build_failure("KeyError", "", ""), "failed"),
        (outcome_of_crash("WorkerCrashed", ""), "crashed"),
        ((SNOOZE, 5), "snoozed"),
    ],
)
def test_attempt_is_counted_with_its_outcome_and_run_time(outcome: AttemptOutcome, label: str) -> None:
    rig = Rig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    assert rig.samples("tq_worker_slots_busy") == {(): 1}
    rig.clock.advance_ms(250)
    rig.core.on_finished(attempt, outcome)
    assert rig.attempts() == {("default", "t", label): 1}
    assert rig.samples("tq_worker_run_seconds_sum") == {("default", "t"): 0.25}
    buckets = rig.samples("tq_worker_run_seconds_bucket")
    assert [buckets["default", "t", bound] for bound in ("0.1", "0.25", "+Inf")] == [0, 1, 1]
    assert rig.samples("tq_worker_slots_busy") == {(): 0}


@pytest.mark.parametrize("outcome", [STOPPED_OUTCOME, COMPLETED])
def test_overdue_attempt_is_stuck_and_then_timed_out(outcome: AttemptOutcome) -> None:
    rig = Rig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1, timeout_ms=100))
    rig.advance(100 + STOP_GRACE_MS)
    assert rig.samples("tq_worker_slots_stuck") == {(): 1}
    rig.core.on_finished(attempt, outcome)
    assert rig.attempts() == {("default", "t", "timed_out"): 1}


def test_unstarted_attempt_is_not_counted() -> None:
    rig = Rig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_finished(attempt, (UNSTARTED, None))
    assert rig.samples("tq_worker_attempts_total") == {}


def test_label_sets_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_metrics, "LABEL_SETS_MAX", 0)
    rig = Rig()
    (attempt,) = rig.reply_with_grants(rig.open(), create_grant(1))
    rig.core.on_finished(attempt, COMPLETED)
    assert rig.attempts() == {("(other)", "(other)", "completed"): 1}


def test_queue_waits_come_from_the_broker() -> None:
    rig = Rig()
    claim = rig.open()
    assert claim.with_waits
    rig.core.on_message(m.ClaimReply(claim.rid, 5, [create_grant(1), create_grant(2)], [1_500, 500]))
    assert rig.samples("tq_worker_queue_wait_seconds_count") == {("default",): 2}
    assert rig.samples("tq_worker_queue_wait_seconds_sum") == {("default",): 2}


def test_waits_are_requested_only_with_metrics() -> None:
    assert not CoreRig().open().with_waits
    assert Rig().open().with_waits


def test_connected_gauge_follows_the_connection() -> None:
    rig = Rig()
    assert rig.samples("tq_worker_connected") == {(): 0}
    rig.open()
    assert rig.samples("tq_worker_connected") == {(): 1}
    rig.core.on_disconnected()
    assert rig.samples("tq_worker_connected") == {(): 0}


def test_documentation_lists_exactly_the_metrics() -> None:
    page = (Path(__file__).parents[4] / "docs" / "operations" / "monitoring.md").read_text()
    names = [family.name + "_total" * (family.type == "counter") for family in Rig().metrics.collect()]
    assert re.findall(r"^\| `(tq_worker_\w+)` \|", page, re.MULTILINE) == names
    outcomes = {*task_metrics.OUTCOME_BY_KIND.values(), *task_metrics.OUTCOME_BY_STOP_REASON.values()}
    assert [outcome for outcome in outcomes if f"`{outcome}`" not in page] == []


def test_counters_of_expected_tasks_start_at_zero() -> None:
    samples = Rig(expected_labels=[("default", "t")]).samples("tq_worker_attempts_total")
    assert {("default", "t", outcome) for outcome in ("completed", "failed", "crashed", "timed_out")} < set(samples)
    assert ("default", "t", "released") in samples
    assert set(samples.values()) == {0}


def test_task_is_expected_in_its_own_queue_and_in_undeclared_ones() -> None:
    app = App()
    app.task(name="mail", queue="a")(lambda: None)
    app.task(name="report", queue="b")(lambda: None)
    labels = list_expected_labels(["mail", "report"], ["a", "b", "urgent"], app)
    assert set(labels) == {("a", "mail"), ("urgent", "mail"), ("b", "report"), ("urgent", "report")}
    assert set(list_expected_labels(["mail", "report"], ["a"], app)) == {("a", "mail"), ("a", "report")}
    assert set(list_expected_labels(["raw"], ["a", "b"], None)) == {("a", "raw"), ("b", "raw")}
