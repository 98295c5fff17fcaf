"""Measures the leader's CPU time per task, from submission to completion, for each task feature.

Each feature runs on a fresh broker, with keys for a hundred customers and limits that barely delay any task. The lowest
of several rounds is reported, because background load can only add time.
"""

import time
from collections.abc import Callable, Iterator
from typing import Final

from tq import Client, Debounce, GroupSpec, TaskSpec
from tq.bench import host_info, watched_tasks
from tq.bench.tasks import NOOP
from tq.bench.testbed import BenchCluster
from tq.client.specs import TaskFields
from tq.devserver.processes import ProcessFailed

BATCH: Final = 100
"""The number of tasks per request."""
ROUNDS: Final = 2
CUSTOMERS: Final = 100
CHAIN_LENGTH: Final = 10
SCHEDULES: Final = 200
SCHEDULES_SECONDS: Final = 5.0
SLOTS: Final = 500
_PAYLOAD: Final = b"x" * 100

Submit = Callable[[Client, int], None]
"""Submits the given number of tasks."""


def _make_submitter(make_options: Callable[[int, str], TaskFields]) -> Submit:
    """Return a submitter whose task options come from ``make_options(task number, customer)``."""

    def submit(client: Client, count: int) -> None:
        for start in range(0, count, BATCH):
            client.submit_many(
                [
                    TaskSpec(NOOP, _PAYLOAD, **make_options(n, f"customer-{n % CUSTOMERS}"))
                    for n in range(start, start + BATCH)
                ]
            )

    return submit


def _submit_chains(client: Client, count: int) -> None:
    for _ in range(0, count, BATCH):
        ids = client.new_ids(BATCH)
        dependencies = [(), *[(id,) for id in ids]]
        client.submit_many(
            [
                TaskSpec(NOOP, _PAYLOAD, id=id, depends_on=dependencies[n] if n % CHAIN_LENGTH else ())
                for n, id in enumerate(ids)
            ]
        )


def _submit_groups(client: Client, count: int) -> None:
    for _ in range(0, count, BATCH):
        ids = client.new_ids(BATCH)
        tasks = [TaskSpec(NOOP, _PAYLOAD, id=id) for id in ids]
        client.submit_groups(tasks, [GroupSpec(client.new_ids(1)[0], ids, "bench")])


def _submit_with_shared_limits(client: Client, count: int) -> None:
    client.set_limit("rate", rate="1000000/s")
    client.set_limit("slots", concurrency=10_000)
    _make_submitter(lambda _n, _customer: {"limits": [("rate", None, 1), ("slots", None, 1)]})(client, count)


def _submit_with_customer_limit(client: Client, count: int) -> None:
    client.set_limit("slots", concurrency=SLOTS)
    _make_submitter(lambda _n, customer: {"limits": [("slots", customer, 1)]})(client, count)


def submit_watched(client: Client, count: int) -> None:
    """Submit tasks that trigger a completion hook, for a worker that runs ``watched_tasks``."""
    for _ in range(0, count, BATCH):
        client.submit_many([watched_tasks.watched.spec(_PAYLOAD.decode()) for _ in range(BATCH)])


FEATURES: Final[dict[str, Submit]] = {
    "No features (baseline)": _make_submitter(lambda _n, _customer: {}),
    "Two shared named limits (rate and concurrency)": _submit_with_shared_limits,
    "A named concurrency limit per key": _submit_with_customer_limit,
    "`concurrency_key`": _make_submitter(lambda _n, customer: {"concurrency_key": customer, "concurrency": 10}),
    "`rate_key`": _make_submitter(lambda _n, customer: {"rate_key": customer, "rate": "1000/s"}),
    "`order_key`": _make_submitter(lambda _n, customer: {"order_key": customer}),
    "`fair_key`": _make_submitter(lambda _n, customer: {"fair_key": customer}),
    "`unique`": _make_submitter(lambda n, _customer: {"unique": f"job-{n}"}),
    "`unique=Debounce(…)`, with most tasks replaced": _make_submitter(
        lambda _n, customer: {"unique": Debounce(customer, 0.2)}
    ),
    "`delay`": _make_submitter(lambda _n, _customer: {"delay": 0.1}),
    f"`depends_on`, in chains of {CHAIN_LENGTH}": _submit_chains,
    f"Groups of {BATCH}": _submit_groups,
}


def measure_costs(count: int) -> Iterator[tuple[str, float]]:
    """Yield ``(feature, microseconds per task)``, starting with the baseline.

    Each feature runs ``count`` tasks several times. The lowest cost is reported, because noise only adds to it.
    """
    for label, submit in FEATURES.items():
        with BenchCluster() as cluster:
            cluster.start_workers(1, SLOTS)
            yield label, min([_measure_cost_us(cluster, submit, count) for _ in range(ROUNDS)])
    with BenchCluster() as cluster:
        cluster.start_workers(1, SLOTS, watched_tasks.__name__)
        cluster.wait_until(lambda: bool(cluster.client.hooks()), "the worker did not declare its hook")
        cost_us = min([_measure_cost_us(cluster, submit_watched, count) for _ in range(ROUNDS)])
        yield "A completion hook, including the hook's own task", cost_us
    with BenchCluster() as cluster:
        cluster.start_workers(1, SLOTS)
        yield f"Periodic tasks ({SCHEDULES} schedules, each running every second)", _measure_schedule_cost_us(cluster)


def _measure_cost_us(cluster: BenchCluster, submit: Submit, count: int) -> float:
    """Submit ``count`` tasks, wait for them to finish, and return the broker's CPU microseconds per task."""
    used_s = host_info.read_cpu_seconds(cluster.broker.pid)
    submit(cluster.client, count)
    cluster.wait_until(
        lambda: not any(queue.length or queue.running for queue in cluster.client.queues()), "the tasks did not finish"
    )
    return (host_info.read_cpu_seconds(cluster.broker.pid) - used_s) * 1e6 / count


def _measure_schedule_cost_us(cluster: BenchCluster) -> float:
    """Create schedules that run every second, and return the broker's CPU time per run."""
    for n in range(SCHEDULES):
        cluster.client.set_cron(f"bench-{n}", "@every 1s", NOOP, _PAYLOAD)
    completed_before, used_s = cluster.count_tasks()["completed"], host_info.read_cpu_seconds(cluster.broker.pid)
    time.sleep(SCHEDULES_SECONDS)
    used_s = host_info.read_cpu_seconds(cluster.broker.pid) - used_s
    run_count = cluster.count_tasks()["completed"] - completed_before
    if not run_count:
        raise ProcessFailed(f"no schedule ran within {SCHEDULES_SECONDS:g} s")
    return used_s * 1e6 / run_count
