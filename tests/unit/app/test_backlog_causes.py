"""The blocked count, explanations, problems, alerts, autoscalers and the web UI agree on the cause of a backlog."""

import anyio
import pytest

from tq import App
from tq.diagnosis.inspection import list_problems
from tq.testing import memory_broker
from tq.web.overview import Overview

WIDE = {"rate": "200/s", "concurrency": 20, "quota": "1000/h"}
NARROW = {"rate": "1/m", "concurrency": 1, "quota": "1/h"}
LIMITS = [
    *[(scope, kind) for scope in ("shared", "per key") for kind in WIDE],
    *[(scope, kind) for scope in ("key", "queue") for kind in ("rate", "concurrency")],
    ("batch", "rate"),
]
SLOTS = 2
SMALL, LARGE = 60, 1_100  # The broker reads at most 1,000 tasks of a key.


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


def build_backlog(broker, scope, kind, value, count, *, stop_after_s=None, run_s=3_000):
    """Submit ``count`` tasks behind one limit, and return the last one."""
    app, options = App(), {}
    if scope in ("shared", "per key", "batch"):
        limit = app.limit("api", **{kind: value})
        options = {"limits": [limit.per("acme") if scope == "per key" else limit]}
    elif scope == "key":
        options = {f"{kind}_key": "acme", kind: value}
    elif scope == "order":
        options = {"order_key": "acme"}
    elif kind == "paused":
        broker.client.pause("default")
    else:
        broker.client.set_queue("default", **{kind: value})

    async def work(n: int) -> None:
        await anyio.sleep(run_s)

    async def work_on_batch(ns: list[int]) -> None:
        await anyio.sleep(run_s)

    task = app.batch_task(size=2, **options)(work_on_batch) if scope == "batch" else app.task(**options)(work)
    worker = broker.run(app, concurrency=SLOTS)
    broker.advance(1)
    if stop_after_s == 0:
        worker.stop()
    last = task.submit_many([(n,) for n in range(count)])[-1]
    if stop_after_s:
        broker.advance(stop_after_s)
        worker.stop()
    return last


def find_causes(broker, last):
    """Return the cause according to each view, and the codes of the problems in `tq doctor` and the overview."""
    client = broker.client
    [queue], explanation = client.queues(), last.explain()
    ready = queue.pending_total - queue.blocked
    blames_limit = {
        "blocked": queue.blocked > 0,
        "explain": "limit" in explanation.facts or queue.settings.paused is not None,
        "autoscaler": ready + queue.running <= max(SLOTS, queue.running),
        "TqTasksWait": not (queue.oldest_ready_age > 300 and ready),
    }
    status, workers = client.cluster_status(), client.workers()
    problems = list_problems(status, [queue], workers)
    assert Overview(status, [queue], workers, None).problems == problems
    return set(blames_limit.values()), [problem.code for problem in problems], queue.oldest_stalled_age > 300


@pytest.mark.parametrize("count", [SMALL, LARGE])
@pytest.mark.parametrize(("scope", "kind"), LIMITS)
@pytest.mark.parametrize("state", ["unused", "saturated", "no worker"])
def test_every_view_names_the_same_cause(broker, state, scope, kind, count):
    value = (NARROW if state == "saturated" else WIDE)[kind]
    run_s = 10 if (state, kind) == ("saturated", "rate") else 3_000
    last = build_backlog(
        broker, scope, kind, value, count, stop_after_s=0 if state == "no worker" else None, run_s=run_s
    )
    broker.advance(310)
    if state != "saturated":
        assert find_causes(broker, last) == ({False}, ["behind" if state == "unused" else "no_worker"], False)
    elif (scope, kind) == ("per key", "quota"):  # This is normal.
        assert find_causes(broker, last) == ({True}, [], False)
    else:
        assert find_causes(broker, last) == ({True}, ["limited"], True)


@pytest.mark.parametrize("count", [SMALL, LARGE])
@pytest.mark.parametrize(
    ("scope", "kind", "value", "codes"), [("order", None, None, ["limited"]), ("queue", "paused", None, ["paused"])]
)
def test_order_keys_and_pauses_are_the_cause(broker, scope, kind, value, codes, count):
    last = build_backlog(broker, scope, kind, value, count)
    broker.advance(310)
    assert find_causes(broker, last) == ({True}, codes, True)


def test_paused_limit_is_the_cause_although_it_is_unused(broker):
    last = build_backlog(broker, "shared", "rate", WIDE["rate"], SMALL)
    broker.client.pause_limit("api", 3_600)
    broker.advance(310)
    assert find_causes(broker, last) == ({True}, ["limited"], True)


@pytest.mark.parametrize("rate", ["2/s", "200/s"])
@pytest.mark.parametrize("scope", ["shared", "per key", "key", "queue"])
def test_saturated_rate_remains_the_cause_while_its_claims_are_late(broker, scope, rate):
    last = build_backlog(broker, scope, "rate", rate, 300, stop_after_s=0.2, run_s=0)
    for _ in range(8):
        broker.advance(0.1)
        [queue] = broker.client.queues()
        assert queue.blocked >= queue.pending_total - 21 > 0
    broker.advance(2)
    assert (broker.client.queues()[0].blocked, last.explain().facts["has_worker"]) == (0, False)


@pytest.mark.parametrize("scope", ["shared", "per key", "key", "queue"])
def test_open_limit_that_earlier_tasks_will_use_up_is_the_cause_of_the_later_ones(broker, scope):
    last = build_backlog(broker, scope, "concurrency", SLOTS + 3, SMALL)
    broker.advance(5)
    assert broker.client.queues()[0].blocked == SMALL - SLOTS - 3
    assert "limit" in last.explain().facts
