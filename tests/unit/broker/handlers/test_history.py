"""Tests for the time series that each node records and that the responding node merges."""

from types import SimpleNamespace

import pytest

from tests.simulation.cluster.three_brokers import Brokers
from tests.unit.broker.rig import BrokerRig, complete, connect_with_task, fail, task
from tq.broker.stats import run_times
from tq.broker.stats.run_times import SAMPLES_MAX
from tq.broker.stats.timeseries import DAY, HOUR, LEVELS, QUEUES_MAX, TOTAL, TimeSeries, merge_histories
from tq.client import decode
from tq.model import cbor
from tq.model.enums import EventKind
from tq.protocol import messages as m
from tq.statemachine.event_batch import EventRun

CREATED = int(EventKind.CREATED)


def supported(row):
    return [value for value in row if value is not None]


def test_tasks_are_counted_in_the_step_of_their_event():
    rig = BrokerRig()
    peer = connect_with_task(rig)
    rig.advance_ms(22_000)
    session = peer.register()
    (grant,) = peer.claim(session, 1)
    peer.report(session, fail(grant, permanent=True))
    history = peer.call(m.History).history
    assert history["step_ms"] == 10_000
    assert [supported(history[name]) for name in ("submitted", "completed", "failed", "died")] == [
        [1, 0, 0],
        [0, 0, 0],
        [0, 0, 1],
        [0, 0, 1],
    ]
    day = peer.call(m.History, True).history
    assert (day["step_ms"], sum(supported(day["submitted"]))) == (60_000, 1)


def test_pending_count_is_sampled_at_the_end_of_each_step():
    rig = BrokerRig()
    peer = connect_with_task(rig)
    rig.advance_ms(12_000)
    session = peer.register()
    (grant,) = peer.claim(session, 1)
    peer.report(session, complete(grant))
    assert supported(peer.call(m.History).history["waiting"]) == [1, 0]


def test_queue_has_its_own_history():
    rig = BrokerRig()
    peer = connect_with_task(rig)
    assert supported(peer.call(m.History, False, "default").history["submitted"]) == [1]
    assert supported(peer.call(m.History, False, "nothing").history["submitted"]) == []


def test_last_minute_counts_of_busy_queues():
    rig = BrokerRig()
    peer = connect_with_task(rig)
    rig.advance_ms(12_000)
    assert peer.call(m.History).history["lately"] == {"default": [1, 0, 0]}
    rig.advance_ms(60_000)
    assert peer.call(m.History).history["lately"] == {"default": [0, 0, 0]}
    assert peer.call(m.History, False, "default").history["lately"] == {}


def test_run_times_are_reported_by_type():
    rig = BrokerRig()
    peer = connect_with_task(rig)
    session = peer.register()
    (grant,) = peer.claim(session, 1)
    rig.advance_ms(1_000)
    peer.report(session, complete(grant))
    rig.advance_ms(20_000)
    (row,) = peer.call(m.History).history["run_times"]
    assert (row["queue"], row["type"]) == ("default", "work")
    assert row["median_ms"] == row["slow_ms"] == row["trend_ms"][-1] == pytest.approx(1_000, rel=0.1)
    assert row["trend_ms"][:-1] == [None] * 11
    reported = rig.broker.dispatcher.history.local_history([HOUR, None])
    assert cbor.loads(cbor.dumps(reported)) == reported, "other nodes can read it"
    assert peer.call(m.History, False, "default").history["run_times"] == [row]
    assert peer.call(m.History, False, "nothing").history["run_times"] == []
    rig.advance_ms(3_600_000)
    assert peer.call(m.History).history["run_times"] == []


def test_run_times_of_several_nodes_are_merged():
    """A node that was down, or is too old to record run times, contributes nothing."""
    many_tasks = {"run_times": [["mail", "send", [[11, [[0, 10], [41, 90]]], [3, [[21, 4]]]]]]}
    little = {"run_times": [["mail", "send", [[11, [[0, 1]]]]]]}
    (row,) = run_times.merge_run_times([{}, little, many_tasks], 11 * run_times.TYPE_RESOLUTION.step_ms)
    assert (row["median_ms"], row["slow_ms"]) == (1_024, 1_024)
    assert row["wait_median_ms"] is None
    assert [value for value in row["trend_ms"] if value is not None] == [32, 1_024]


def test_run_time_types_are_limited():
    times = run_times.RunTimes(lambda _queue: True)
    for type_ in range(run_times.TYPES_MAX + 5):
        times.sample([EventRun(int(EventKind.COMPLETED), 0, type_, None, [bytes(16)] * 1_000, None)])
    lookups = []
    txn = SimpleNamespace(get=lambda _table, id: lookups.append(id))
    assert len(list(times.measure_samples(lambda: txn))) == run_times.TYPES_MAX + 1, "the other types share a sample"
    assert len(lookups) < (run_times.TYPES_MAX + 1) * SAMPLES_MAX
    assert times.export_types(str, bool)["run_times"] == [], "they are deleted by now"


def test_measurement_ends_while_tasks_keep_completing():
    times = run_times.RunTimes(lambda _queue: True)
    completed = [EventRun(int(EventKind.COMPLETED), 0, 0, None, [bytes(16)], None)]
    times.sample(completed)
    for chunk_number, _ in enumerate(times.measure_samples(lambda: SimpleNamespace(get=lambda _table, _id: None))):
        assert chunk_number == 0
        times.sample(completed)


def test_wait_percentiles_represent_a_whole_burst():
    """The first tasks of a burst start immediately, so a sample of only those would report no wait."""
    rig = BrokerRig()
    peer = connect_with_task(rig)
    session = peer.register()
    peer.submit(*[task(number) for number in range(2, 1_001)])
    for seq in range(10):
        grants = peer.claim(session, seq + 1, 100)
        rig.advance_ms(500)
        peer.report(session, *map(complete, grants))
    rig.advance_ms(20_000)
    for is_day in (False, True):
        history = decode.history(peer.call(m.History, is_day).history)
        total = history.timing_totals[0]
        assert total.samples < total.tasks == pytest.approx(1_000, rel=0.05)
        assert total.wait == pytest.approx((2.25, 4.5, 4.5), rel=0.2)
        assert total.run == pytest.approx((0.5, 0.5, 0.5), rel=0.1)
        assert sum(timings.tasks for timings in history.timings) == total.tasks
        assert history.run_times[0].wait_slow == total.wait[1]
    rig.advance_ms(600_000)
    five_minutes, fifteen_minutes, _hour = decode.history(peer.call(m.History, False, "default").history).timing_totals
    assert (five_minutes.run, fifteen_minutes.run) == (None, total.run)


def test_timings_come_from_the_node_that_counted_most():
    """An older node reports no timings, and a node that has restarted has missed tasks."""
    many_tasks = {"timings": [[70, 5, [[0, 40]], [[41, 40]]], [3, 1, [[0, 1]], [[0, 1]]]]}
    little = {"timings": [[70, 9, [[0, 9]], [[0, 9]]]]}
    (row,) = run_times.merge_timings([{}, little, many_tasks], HOUR, 70 * 60_000)["timings"]
    assert (row["tasks"], row["samples"], row["run_ms"]) == (40, 5, [1_024] * 3)


def test_busiest_queues_are_tracked():
    recent = TimeSeries(lambda: 0)
    for queue in range(QUEUES_MAX + 5):
        recent.record(0, {(CREATED, queue): 1 + queue})
    for minute in range(1, 12):
        recent.record(minute * 60_000, {(CREATED, QUEUES_MAX + 4): 1_000})
    retained = [queue for queue in range(QUEUES_MAX + 5) if "counts" in recent.history_of(HOUR, queue)]
    assert len(retained) == QUEUES_MAX
    assert QUEUES_MAX + 4 in retained, "the busiest queue appeared last"
    late = merge_histories(DAY, [recent.history_of(DAY, QUEUES_MAX + 4)])["submitted"]
    assert supported(late)[-3:] == [1_000] * 3
    assert len(supported(late)) < 12, "steps before tracking started are null, not zero"


def test_other_nodes_fill_gaps():
    step_ms, steps = LEVELS[HOUR]
    old, new = TimeSeries(lambda: 0), TimeSeries(lambda: 0)
    for step in range(6):
        old.record(step * step_ms, {(CREATED, 0): step + 1})
    for step in range(4, 9):
        new.record(step * step_ms, {(CREATED, 0): step + 1})
    old.add_marker(5, "leader", node="n1", term=1)
    new.add_marker(7, "leader", node="n1", term=1)
    actual = merge_histories(HOUR, [old.history_of(HOUR, TOTAL), new.history_of(HOUR, TOTAL)])
    assert len(actual["submitted"]) == steps
    assert supported(actual["submitted"]) == [1, 2, 3, 4, 5, 6, 7, 8, 9]
    assert actual["first_ms"] == (9 - steps) * step_ms
    assert actual["marks"] == [[5, "leader", {"node": "n1", "term": 1}]], "both nodes recorded it"


def test_step_without_data_is_null():
    step_ms, _steps = LEVELS[HOUR]
    recent = TimeSeries(lambda: 0)
    recent.record(0, {(CREATED, 0): 1})
    before = recent.history_of(HOUR, TOTAL)
    recent.on_state_replaced()
    recent.record(3 * step_ms, {(CREATED, 0): 4})
    assert merge_histories(HOUR, [before, recent.history_of(HOUR, TOTAL)])["submitted"][-4:] == [1, None, None, 4]


def test_old_steps_are_discarded():
    step_ms, steps = LEVELS[HOUR]
    recent = TimeSeries(lambda: 0)
    recent.record(0, {(CREATED, 0): 7})
    recent.record(steps * step_ms, {})
    assert set(merge_histories(HOUR, [recent.history_of(HOUR, TOTAL)])["submitted"]) == {0}


def test_operator_changes_are_marked():
    rig = BrokerRig()
    peer = connect_with_task(rig)
    peer.call(m.SetQueue, b"q" * 16, "default", {"paused": True}, "ana")
    marks = peer.call(m.History).history["marks"]
    assert [mark[1:] for mark in marks] == [
        ["leader", {"node": "n1", "term": 1}],
        ["queue_paused", {"queue": "default", "by": "ana"}],
    ]


def test_restarted_node_queries_its_peers():
    brokers = Brokers(1)
    for name in ("n1", "n2", "n3"):
        brokers.start(name)
    lost = brokers.elect()
    brokers.submit(5)
    brokers.lose_power(lost)
    brokers.start(lost)
    brokers.submit(2)
    answers: list[m.Message] = []
    brokers.run_until(lambda: brokers.leader() is not None, "a leader")
    brokers.run_until(
        lambda: len({brokers[name].broker.applied_index for name in ("n1", "n2", "n3")}) == 1, "the followers"
    )
    brokers.peer(lost).ask(lambda rid: m.History(rid), answers.append)
    brokers.run_until(lambda: answers, "an answer")
    history = answers[0].history
    assert sum(supported(history["submitted"])) == 7
    assert history["run_times"] == []
    assert sum(supported(brokers[lost].broker.statistics.timeseries.history_of(HOUR, TOTAL)["counts"][0])) < 7, (
        "its own history is incomplete"
    )


def test_age_of_the_oldest_ready_task_is_recorded():
    rig = BrokerRig()
    peer = connect_with_task(rig)
    rig.advance_ms(25_000)
    assert [ms // 1_000 for ms in supported(peer.call(m.History).history["oldest_ms"])] == [10, 20, 20]
    peer.call(m.SetQueue, bytes(16), "default", {"paused": True}, "somebody")
    rig.advance_ms(20_000)
    assert supported(peer.call(m.History).history["oldest_ms"])[-1] == 0, "a paused queue is excluded"


def test_new_worker_version_is_marked_once():
    rig = BrokerRig()
    peer = connect_with_task(rig)

    def versions():
        return [facts["app_version"] for _, kind, facts in peer.call(m.History).history["marks"] if kind == "workers"]

    for number, version in enumerate(("1", "1", "2", "1", "2")):
        info = {"version": "0.2.0", "app_version": version}
        peer.call(m.RegisterWorker, bytes(15) + bytes([number]), "worker", ["work"], ["default"], info)
    assert versions() == ["1", "2"]
    peer.register()
    assert versions() == ["1", "2"], "a worker without a version adds no marker"
