"""Prometheus metrics of a broker on a simulated disk and clock, and their list in docs/reference/configuration.md."""

import re
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.metrics_core import Metric
from prometheus_client.openmetrics import parser as openmetrics
from prometheus_client.parser import text_string_to_metric_families

from tests.unit.broker.cost import count_bytecodes
from tests.unit.broker.rig import cron_task, event_counts
from tests.unit.raft.rig import open_node
from tests.unit.statemachine.driver import id_of
from tq.auth.permissions import ALL_QUEUES, QueueScope
from tq.broker.broker import Broker
from tq.broker.stats.prometheus import render_metrics
from tq.config import Config
from tq.model.enums import COMPLETE
from tq.model.task_spec import Spec, encode
from tq.observability.metrics import OPENMETRICS_TYPE, Encoder
from tq.raft.driver import PassRunner
from tq.sim.clock import VirtualClock
from tq.sim.disk import SimDisk
from tq.sim.random import SeededRandom
from tq.statemachine import commands as c
from tq.statemachine.apply import encode_entry
from tq.statemachine.views import task_findings
from tq.store.memory import MemoryStore

PAGE = (Path(__file__).parents[3] / "docs" / "reference" / "configuration.md").read_text()
PEER_STATS = {"reachable": True, "reason": None, "waiting_bytes": 7, "dropped": 2, "refused": None}
SESSION = b"session".ljust(16, b"-")


class Rig:
    """A single-node broker to whose log the tests propose commands."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        disk = SimDisk()
        self.node = open_node(disk, clock=self.clock, segment_bytes=1 << 20)
        self.broker = Broker(Config(), MemoryStore(), self.node, disk, self.clock, SeededRandom(3), bytes(16))
        self._passes = PassRunner(
            self.node, self.broker.before_turn, self.broker.on_committed, self.broker.on_role, self.broker.on_reads
        )
        self.run()
        assert self.broker.is_serving

    def run(self) -> None:
        while self._passes.run_once():
            pass

    def do(self, command: c.Command) -> Any:
        answers: list[Any] = []
        self.broker.leadership.proposer.propose(command, 1, 100, lambda answer, _index: answers.append(answer))
        self.run()
        assert len(answers) == 1
        assert not isinstance(answers[0], Exception), answers[0]
        return answers[0]

    def submit(self, n: int, **fields: Any) -> None:
        self.do(c.Submit([encode(Spec(id=id_of(n), type="echo", payload=b"", **fields))], False))

    def claim(self, seq: int, max_n: int = 1) -> Any:
        return self.do(c.Claim(SESSION, seq, ["default"], max_n))

    def collect(self) -> list[Metric]:
        """Return tq's own metrics, without those of the process."""
        families = text_string_to_metric_families(self.text())
        return [family for family in families if not family.name.startswith(("process_", "python_"))]

    def text(self, seen: QueueScope = ALL_QUEUES, accept: str = "") -> str:
        broker = self.broker
        rendering = render_metrics(Encoder(accept), broker.statistics, broker.status, broker.leadership, seen)
        while True:
            try:
                next(rendering)
            except StopIteration as end:
                return str(end.value, "utf-8")

    def value(self, sample: str, **labels: str) -> float:
        actual = [
            one.value
            for family in self.collect()
            for one in family.samples
            if (one.name, one.labels) == (sample, labels)
        ]
        assert len(actual) == 1, (sample, labels, actual)
        return actual[0]


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_new_broker_has_all_metrics(rig: Rig) -> None:
    assert rig.value("tq_raft_is_leader") == 1
    assert rig.value("tq_raft_term") == rig.node.term
    assert (
        rig.value("tq_raft_commit_index")
        == rig.value("tq_raft_applied_index")
        == rig.node.commit_queue.commit_index
        > 0
    )
    assert rig.value("tq_raft_checkpointed_index") == 0
    assert rig.value("tq_workers") == rig.value("tq_connections") == rig.value("tq_claims_parked") == 0
    assert rig.value("tq_leases_expired_total") == rig.value("tq_stale_results_total") == 0
    assert rig.value("tq_journal_bytes") > 0
    assert rig.value("tq_disk_free_bytes") > 0
    assert rig.value("tq_disk_is_low") == 0


def test_peers_have_metrics(rig: Rig) -> None:
    lost = {**PEER_STATS, "reachable": False, "refused": "another disk"}
    rig.broker.status.peer_statistics = lambda: {"n2": PEER_STATS, "n3": lost, "stranger": {"refused": "no member"}}
    assert [rig.value("tq_raft_peer_reachable", peer=peer) for peer in ("n2", "n3")] == [1, 0]
    assert rig.value("tq_raft_peer_waiting_bytes", peer="n2") == 7
    assert rig.value("tq_raft_peer_dropped_total", peer="n2") == 2
    assert [rig.value("tq_raft_peer_refused", peer=peer) for peer in ("n2", "n3", "stranger")] == [0, 1, 1]
    assert rig.value("tq_relayed_connections", direction="outgoing") == 0
    assert rig.value("tq_raft_elections_total") == 1
    assert rig.value("tq_clock_offset_seconds") == rig.value("tq_clock_is_wrong") == 0


def test_tasks_are_counted_by_queue_state_and_band(rig: Rig) -> None:
    rig.submit(1, priority=255)
    rig.submit(2, priority=100)
    rig.submit(3, priority=0, queue="mail")
    rig.submit(4, delay_ms=60_000, queue="mail")
    assert rig.value("tq_tasks_pending", queue="default", band="high") == 1
    assert rig.value("tq_tasks_pending", queue="default", band="normal") == 1
    assert rig.value("tq_tasks_pending", queue="default", band="low") == 0
    assert rig.value("tq_tasks_pending", queue="mail", band="low") == 1
    assert rig.value("tq_tasks_scheduled", queue="mail") == 1
    assert rig.value("tq_tasks_scheduled", queue="default") == 0
    rig.do(c.SessionOpen(SESSION, "worker", ["echo"], ["default"]))
    assert len(rig.claim(1)) == 1
    assert rig.value("tq_workers") == 1
    assert rig.value("tq_tasks_running", queue="default") == 1
    assert rig.value("tq_tasks_pending", queue="default", band="high") == 0


def test_queue_settings_have_metrics(rig: Rig) -> None:
    rig.submit(1)
    rig.do(c.QueueSet(b"operation-------", "mail", "ana", [["paused", True], ["max_length", 7]]))
    assert [rig.value("tq_queue_paused", queue=queue) for queue in ("default", "mail")] == [0, 1]
    assert rig.value("tq_queue_max_length", queue="mail") == 7
    assert 'tq_queue_max_length{queue="default"}' not in rig.text()
    assert "queue_paused" not in [event for _, event, _ in event_counts(rig.broker)], "no task was changed"


def test_events_leases_and_stale_outcomes_are_counted(rig: Rig) -> None:
    rig.submit(1)
    rig.do(c.SessionOpen(SESSION, "worker", ["echo"], ["default"]))
    ((_spec, _attempt, _crashes, fence, *_),) = rig.claim(1)
    rig.do(c.LeasesExpire([[id_of(1), fence]]))
    assert rig.value("tq_stale_results_total") == 0
    rig.do(c.Report(SESSION, [[id_of(1), fence, COMPLETE, ["", b""]]], 0))
    assert rig.value("tq_leases_expired_total") == 1
    assert rig.value("tq_stale_results_total") == 1
    assert rig.value("tq_tasks_total", queue="default", event="crashed") == 1
    assert rig.value("tq_tasks_total", queue="default", event="created") == 1
    assert rig.value("tq_tasks_total", queue="default", event="started") == 1


def test_oldest_ready_task_ages_without_new_entries(rig: Rig) -> None:
    rig.submit(1)
    assert rig.value("tq_queue_oldest_ready_seconds", queue="default") == 0
    rig.clock.advance_ms(2_500)  # no entry is written in this time
    assert rig.value("tq_queue_oldest_ready_seconds", queue="default") == 2.5


def test_tasks_behind_a_rate_key_are_blocked(rig: Rig) -> None:
    rig.do(c.SessionOpen(SESSION, "worker", ["echo"], ["default"]))
    for n in (1, 2, 3):
        rig.submit(n, rate_key=("llm", "1/h"))
    assert len(rig.claim(1, 3)) == 1
    rig.clock.advance_ms(2_500)
    assert rig.value("tq_tasks_blocked", queue="default") == 2
    assert rig.value("tq_queue_oldest_blocked_seconds", queue="default") == 2.5


def test_log_entries_and_checkpoints_are_counted(rig: Rig) -> None:
    entries, commands = rig.value("tq_log_entries_total"), rig.value("tq_log_commands_total")
    done: list[object] = []
    for n in (1, 2, 3):
        spec = encode(Spec(id=id_of(n), type="echo", payload=b""))
        rig.broker.leadership.proposer.propose(
            c.Submit([spec], False), 1, 100, lambda answer, _index: done.append(answer)
        )
    rig.run()
    assert len(done) == 3
    assert rig.value("tq_log_entries_total") == entries + 1
    assert rig.value("tq_log_commands_total") == commands + 3
    rig.broker.replica.checkpoint()
    assert rig.value("tq_raft_checkpointed_index") == rig.value("tq_raft_applied_index")
    assert rig.value("tq_checkpoint_seconds") >= 0


def test_durations_are_in_seconds(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    stats = rig.broker.status.node_stats()
    stats["raft"]["sync_p99_ms"] = 4.0
    stats["applier"]["checkpoint_last_ms"] = 30.0
    monkeypatch.setattr(rig.broker.status, "node_stats", lambda: stats)
    assert rig.value("tq_raft_fsync_seconds") == 0.004
    assert rig.value("tq_checkpoint_seconds") == 0.03


def test_problems_are_counted_by_code(rig: Rig) -> None:
    assert rig.value("tq_problems", code="no_worker") == rig.value("tq_problems", code="dead") == 0
    rig.submit(1)
    assert rig.value("tq_problems", code="no_worker") == 1
    rig.do(c.QueueSet(b"pause".ljust(16), "default", "me", [["paused", True]]))
    assert rig.value("tq_problems", code="no_worker") == 0
    assert rig.value("tq_problems", code="paused") == 1


def test_single_node_tolerates_no_failure(rig: Rig) -> None:
    assert rig.value("tq_nodes_may_fail") == 0


def test_many_queues_are_rendered_in_small_pages(rig: Rig) -> None:
    """The broker can handle requests between two pages."""
    for start in range(0, 1_000, 500):
        specs = [encode(Spec(id_of(n), "echo", b"", queue=f"queue-{n:04}")) for n in range(start, start + 500)]
        rig.do(c.Submit(specs, False))
    broker = rig.broker
    rendering = render_metrics(Encoder(), broker.statistics, broker.status, broker.leadership)
    costs = []
    text: list[bytes] = []

    def piece() -> None:
        try:
            next(rendering)
        except StopIteration as end:
            text.append(end.value)

    while not text:
        costs.append(count_bytecodes(piece))
    assert len(costs) > 20
    assert max(costs) < sum(costs) / 10
    families = {family.name: family for family in text_string_to_metric_families(text[0].decode())}
    names = [f"queue-{n:04}" for n in range(1_000)]
    for name in ("tq_tasks", "tq_tasks_running", "tq_queue_paused"):
        assert sorted(sample.labels["queue"] for sample in families[name].samples) == names
    assert text[0].count(b"# TYPE tq_tasks_running") == 1


def test_openmetrics_has_the_same_samples_across_pages(rig: Rig) -> None:
    """The OpenMetrics parser rejects repeated headers, interleaved families and a misplaced end marker."""
    rig.do(c.Submit([encode(Spec(id_of(n), "echo", b"", queue=f'queue"{n}')) for n in range(60)], False))
    families = openmetrics.text_string_to_metric_families(rig.text(accept=f"{OPENMETRICS_TYPE};version=1.0.0,*/*"))
    samples = [sample for family in families if family.name.startswith("tq_") for sample in family.samples]
    assert samples == [sample for family in rig.collect() for sample in family.samples]


@pytest.mark.parametrize("accept", ["", "*/*", "text/plain;version=x.y", "application/vnd.google.protobuf"])
def test_text_format_is_the_default(accept: str) -> None:
    assert Encoder(accept).content_type == "text/plain; version=0.0.4; charset=utf-8"


def test_process_metrics_need_an_unrestricted_scope(rig: Rig) -> None:
    restricted = rig.text(QueueScope(("shop*",)))
    for name in ("process_resident_memory_bytes", "python_info", "python_gc_collections_total"):
        assert f"\n{name}" in rig.text()
        assert name not in restricted


def test_restricted_scope_sees_only_its_queues(rig: Rig) -> None:
    rig.submit(1, queue="shop")
    before = rig.text(QueueScope(("shop*",)))
    assert 'tq_tasks_pending{band="normal",queue="shop"} 1.0' in before
    assert 'tq_problems{code="no_worker"} 1.0' in before
    for number in (2, 3):
        rig.submit(number, queue=f"salaries-{number}")
    rig.do(c.QueueSet(b"pause".ljust(16), "salaries-2", "me", [["paused", True]]))
    assert rig.text(QueueScope(("shop*",))) == before


def test_removed_queue_has_no_metrics(rig: Rig) -> None:
    """An application that names queues after orders would otherwise accumulate metrics."""
    rig.submit(1, queue="order-1")
    rig.submit(2)
    rig.do(c.Cancel([id_of(1), id_of(2)], 0))
    assert rig.value("tq_tasks_total", queue="order-1", event="cancelled") == 1
    rig.do(c.Purge(b"purge-----------", [id_of(1)]))
    assert "order-1" not in rig.text()
    assert [queue for queue, _event, _count in event_counts(rig.broker)] == ["default"] * 2
    rig.do(c.QueueSet(b"operation------1", "order-2", "ana", [["max_length", 7]]))
    rig.submit(3, queue="order-2")
    rig.do(c.Cancel([id_of(3)], 0))
    rig.do(c.Purge(b"purge----------2", [id_of(3)]))
    assert rig.value("tq_tasks_total", queue="order-2", event="purged") == 1, "it has settings"
    rig.do(c.QueueSet(b"operation------2", "order-2", "ana", [["max_length", None]]))
    assert "order-2" not in rig.text()


def test_follower_does_not_count_events(rig: Rig) -> None:
    rig.submit(1)
    rig.broker.router.is_serving = False
    broker = rig.broker
    broker.statistics.on_applied(
        broker.replica.applier.machine.apply(10_000, encode_entry(5, [c.Cancel([id_of(1)], 0)]))
    )
    broker.router.is_serving = True
    assert [event for _queue, event, _count in event_counts(broker)] == ["created"]


def test_queue_names_are_escaped(rig: Rig) -> None:
    rig.submit(1, queue='a"b\\c')
    assert rig.value("tq_tasks_pending", queue='a"b\\c', band="normal") == 1


def test_rendering_is_repeatable(rig: Rig) -> None:
    rig.submit(1)
    assert rig.collect() == rig.collect()


def test_every_metric_has_help_and_a_base_unit(rig: Rig) -> None:
    for family in rig.collect():
        assert family.name.startswith("tq_")
        assert family.documentation
        assert "_ms" not in family.name


def test_documentation_lists_exactly_the_metrics(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    rig.broker.status.peer_statistics = lambda: {"n2": PEER_STATS}
    rig.broker.status.listener_status = lambda: {"certificate_ends_s": {"cert_file": 7}}
    # This gives the labelled metrics a sample.
    rig.do(c.QueueSet(b"operation-------", "default", "ana", [["max_length", 7]]))
    rig.do(c.LimitChange("api", "set", None, "rate", "9/s", 0))
    rig.do(c.CronSet(id_of(2), "sync", {"expression": "@every 1s", "task": cron_task()}, "ana"))
    for _ in range(30):
        rig.clock.advance_ms(100)
        rig.broker.tick()
        rig.run()
    rig.submit(1)
    group = {"type": "bill", "name": "charge", "error": "NameError", "count": 1, "example": "", "tries": 1, "since": 0}
    monkeypatch.setattr(task_findings._ErrorGroups, "largest", lambda _groups: [(number, [group]) for number in (0, 1)])
    shown = re.findall(r"^\| `(tq_\w+)` \| (.*?) \| (.+) \|$", PAGE, re.MULTILINE)
    real = []
    for family in rig.collect():
        name = family.name + ("_total" if family.type == "counter" else "")
        labels = sorted({label for sample in family.samples for label in sample.labels})
        real.append((name, ", ".join(f"`{label}`" for label in labels), family.documentation))
    assert sorted((name, ", ".join(sorted(labels.split(", "))), text) for name, labels, text in shown) == sorted(real)
