"""What a feature costs: the leader's processor time for a task that has it, from its submit to its end.

Each is used on a fresh broker as somebody with a hundred customers would, and holds nothing up for long. The least of
some rounds counts, because other work of the machine only adds.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Final

from tq import Client, Debounce, GroupSpec, TaskSpec
from tq.bench import host_info
from tq.bench.processes import ProcessFailed
from tq.bench.tasks import NOOP
from tq.bench.testbed import BenchCluster
from tq.client.specs import TaskFields

BATCH: Final = 100
"""Tasks a call."""
ROUNDS: Final = 2
CUSTOMERS: Final = 100
CHAIN_LENGTH: Final = 10
SCHEDULES: Final = 200
SCHEDULES_SECONDS: Final = 5.0
SLOTS: Final = 500
POLL_SECONDS: Final = 0.05  # to ask more often would be a part of the figure
FINISH_SECONDS_MAX: Final = 300.0
_PAYLOAD: Final = b"x" * 100

Submit = Callable[[Client, int], None]
"""So many tasks."""


def _make_submitter(fields: Callable[[int, str], TaskFields]) -> Submit:
    """fields: of a task, from its number and its customer."""

    def submit(client: Client, count: int) -> None:
        for at in range(0, count, BATCH):
            client.submit_many(
                [TaskSpec(NOOP, _PAYLOAD, **fields(n, f"customer-{n % CUSTOMERS}")) for n in range(at, at + BATCH)]
            )

    return submit


def _submit_chains(client: Client, count: int) -> None:
    for _ in range(0, count, BATCH):
        ids = client.new_ids(BATCH)
        before = [(), *[(id,) for id in ids]]
        client.submit_many(
            [
                TaskSpec(NOOP, _PAYLOAD, id=id, depends_on=before[n] if n % CHAIN_LENGTH else ())
                for n, id in enumerate(ids)
            ]
        )


def _submit_groups(client: Client, count: int) -> None:
    for _ in range(0, count, BATCH):
        ids = client.new_ids(BATCH)
        tasks = [TaskSpec(NOOP, _PAYLOAD, id=id) for id in ids]
        client.submit_groups(tasks, [GroupSpec(client.new_ids(1)[0], ids, "bench")])


FEATURES: Final[dict[str, Submit]] = {
    "No features (baseline)": _make_submitter(lambda _n, _who: {}),
    "`concurrency_key`": _make_submitter(lambda _n, who: {"concurrency_key": who, "concurrency": 10}),
    "`rate_key`": _make_submitter(lambda _n, who: {"rate_key": who, "rate": "1000/s"}),
    "`order_key`": _make_submitter(lambda _n, who: {"order_key": who}),
    "`fair_key`": _make_submitter(lambda _n, who: {"fair_key": who}),
    "`unique`": _make_submitter(lambda n, _who: {"unique": f"job-{n}"}),
    "`unique=Debounce(…)`, with most tasks replaced": _make_submitter(lambda _n, who: {"unique": Debounce(who, 0.2)}),
    "`delay`": _make_submitter(lambda _n, _who: {"delay": 0.1}),
    f"`depends_on`, in chains of {CHAIN_LENGTH}": _submit_chains,
    f"Groups of {BATCH}": _submit_groups,
}


def measure_costs(count: int) -> Iterator[tuple[str, float]]:
    """(feature, µs a task), the plain one first."""
    for what, submit in FEATURES.items():
        with BenchCluster() as bed:
            bed.start_workers(1, SLOTS)
            yield what, min([_measure_cost_us(bed, submit, count) for _ in range(ROUNDS)])
    with BenchCluster() as bed:
        bed.start_workers(1, SLOTS)
        yield f"Periodic tasks ({SCHEDULES} schedules, each running every second)", _measure_schedule_cost_us(bed)


def _measure_cost_us(bed: BenchCluster, submit: Submit, count: int) -> float:
    used_s = host_info.read_cpu_seconds(bed.broker.pid)
    submit(bed.client, count)
    _wait(lambda: not any(queue.length or queue.running for queue in bed.client.queues()))
    return (host_info.read_cpu_seconds(bed.broker.pid) - used_s) * 1e6 / count


def _measure_schedule_cost_us(bed: BenchCluster) -> float:
    """Once all are there: they run each second."""
    for n in range(SCHEDULES):
        bed.client.set_cron(f"bench-{n}", "@every 1s", NOOP, _PAYLOAD)
    done, used_s = bed.count_tasks()["completed"], host_info.read_cpu_seconds(bed.broker.pid)
    time.sleep(SCHEDULES_SECONDS)
    used_s = host_info.read_cpu_seconds(bed.broker.pid) - used_s
    ran = bed.count_tasks()["completed"] - done
    if not ran:
        raise ProcessFailed(f"no schedule ran within {SCHEDULES_SECONDS:g} s")
    return used_s * 1e6 / ran


def _wait(is_over: Callable[[], bool]) -> None:
    """Raises ProcessFailed."""
    end_s = time.monotonic() + FINISH_SECONDS_MAX
    while not is_over():
        if time.monotonic() > end_s:
            raise ProcessFailed(f"the tasks did not finish within {FINISH_SECONDS_MAX:g} s")
        time.sleep(POLL_SECONDS)
