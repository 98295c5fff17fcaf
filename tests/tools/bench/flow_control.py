"""Measures how well named limits use a provider's capacity and keep priorities, and how full batches are.

The results are shares and counts, so they depend little on the machine's speed.
"""

import math
import random
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tests.tools.bench import limited_tasks, mock_provider
from tests.tools.bench.mock_provider import TOKENS_PER_WINDOW, WINDOW_SECONDS
from tq import Priority, Task
from tq.bench.measurements import Measurement
from tq.bench.testbed import DEFAULT_QUEUE, BenchCluster
from tq.devserver.processes import ProcessFailed

SCENARIO: Final = "limits"
MEAN_TOKENS: Final = 500
TOKENS_SIGMA: Final = 1.0  # Of the log-normal distribution of the calls' tokens.
ESTIMATE_SIGMA: Final = 0.5  # Of the log-normal factor by which each estimate is wrong.
WORKERS: Final = 2
BATCH_WORKERS: Final = 4
SLOTS: Final = 64
FREE_TASKS_PER_PAID: Final = 20
SUBMIT_BATCH: Final = 500


def measure_provider(nodes: int, seconds: float) -> Iterator[Measurement]:
    """Call the mock provider from a backlog for ``seconds``. In a cluster, kill the leader halfway through.

    Plain tasks and steps each make half of the calls.
    """
    provider, capacity = mock_provider.Provider(), TOKENS_PER_WINDOW * seconds / WINDOW_SECONDS
    with mock_provider.serve(provider) as port, _start_cluster(nodes) as cluster:
        calls = _make_calls(port, 1.25 * capacity)
        # The tasks are submitted in small groups, so that both kinds are spread over the run.
        for start in range(0, len(calls), 20):
            limited_tasks.ask.submit_many(calls[start : start + 10])
            limited_tasks.ask_in_step.submit_many(calls[start + 10 : start + 20])
        cluster.start_workers(WORKERS, SLOTS, limited_tasks.__name__)
        cluster.wait_until(lambda: bool(provider.accepted), "the provider was not called")
        end = provider.accepted[0][0] + seconds
        time.sleep(seconds / 2)
        if nodes > 1:
            cluster.wait_for_leader().kill()
        time.sleep(max(0.0, end - time.monotonic()))
    accepted = [tokens for called_at, tokens in provider.accepted if called_at < end]
    call_count = len(provider.accepted) + provider.rejected
    yield Measurement(
        SCENARIO,
        "Provider's token capacity used",
        100 * sum(accepted) / capacity,
        "%",
        88,
        "higher",
        f"{len(accepted):,} calls in {seconds:g} s",
        is_headline=True,
    )
    yield Measurement(
        SCENARIO,
        "Calls that got a 429",
        100 * provider.rejected / call_count,
        "%",
        1,
        "lower",
        f"{provider.rejected} of {call_count:,}",
        is_headline=True,
    )


def measure_priorities(nodes: int, free_count: int) -> Iterator[Measurement]:
    """Measure the share of the starts that paid tasks get behind free ones, which have their own queue and worker."""
    for label, task in (("rate", limited_tasks.use_rate), ("concurrency limit", limited_tasks.use_slot)):
        with _start_cluster(nodes) as cluster:
            paid, free = _count_starts_while_paid_wait(cluster, task, free_count)
        yield Measurement(
            SCENARIO,
            f"Paid tasks' share of the starts behind {free_count:,} free ones, {label}",
            100 * paid / (paid + free),
            "%",
            90,
            "higher",
            f"{paid} paid, {free} free",
            is_headline=True,
        )


def measure_batches(nodes: int, item_count: int) -> Iterator[Measurement]:
    """Measure the mean size of the batches that several workers take from a backlog."""
    with _start_cluster(nodes) as cluster:
        path = cluster.sandbox.folder / "batch-sizes"
        for start in range(0, item_count, SUBMIT_BATCH):
            limited_tasks.record_size.submit_many([(str(path),)] * min(SUBMIT_BATCH, item_count - start))
        # The pause keeps the first worker from finishing the backlog while the others start.
        cluster.client.pause(DEFAULT_QUEUE)
        cluster.start_workers(BATCH_WORKERS, SLOTS, limited_tasks.__name__)
        cluster.client.resume(DEFAULT_QUEUE)
        cluster.wait_until(lambda: cluster.count_tasks()["completed"] == item_count, "the batches did not finish")
        sizes = [int(line) for line in path.read_text("ascii").split()]
    yield Measurement(
        SCENARIO,
        f"Mean size of batches of up to {limited_tasks.BATCH_SIZE}, {BATCH_WORKERS} workers",
        statistics.mean(sizes),
        "items",
        60,
        "higher",
        f"{len(sizes)} batches",
        is_headline=True,
    )


@contextmanager
def _start_cluster(nodes: int) -> Iterator[BenchCluster]:
    """Start a cluster, and connect the app to it."""
    with BenchCluster(nodes) as cluster:
        limited_tasks.app.brokers = cluster.addresses
        with limited_tasks.app:
            yield cluster


def _make_calls(port: int, total_tokens: float) -> list[tuple[int, int, int]]:
    """Return the arguments of calls that use about ``total_tokens``. Every run gets the same ones."""
    generator = random.Random(0)

    def draw(mean: float, sigma: float) -> int:
        return math.ceil(mean * generator.lognormvariate(-(sigma**2) / 2, sigma))

    actuals = [draw(MEAN_TOKENS, TOKENS_SIGMA) for _ in range(math.ceil(total_tokens / MEAN_TOKENS))]
    return [(port, draw(actual, ESTIMATE_SIGMA), actual) for actual in actuals]


def _count_starts_while_paid_wait(cluster: BenchCluster, task: Task[[], None], free_count: int) -> tuple[int, int]:
    """Return the paid and the free starts, from the submission of the paid tasks until none is pending."""
    paid_count = free_count // FREE_TASKS_PER_PAID

    def count_starts() -> tuple[int, int]:
        started = {queue.name: queue.running + queue.completed for queue in cluster.client.queues()}
        return started.get("paid", 0), started.get("free", 0)

    def sample_until_all_paid_started() -> bool:
        samples.append(count_starts())
        return samples[-1][0] == paid_count

    for start in range(0, free_count, SUBMIT_BATCH):
        task.options(queue="free", priority=Priority.LOW).submit_many([()] * min(SUBMIT_BATCH, free_count - start))
    for queue in ("paid", "free"):
        cluster.start_workers(1, SLOTS, limited_tasks.__name__, ["--queues", queue])
    cluster.wait_until(lambda: cluster.count_tasks()["completed"] > 0, "no free task completed")
    task.options(queue="paid", priority=Priority.HIGH).submit_many([()] * paid_count)
    samples = [count_starts()]
    cluster.wait_until(sample_until_all_paid_started, "the paid tasks did not start")
    # The last sample can include free tasks that started after the last paid one.
    paid, free = (after - before for before, after in zip(samples[0], samples[-2], strict=True))
    if not paid + free:
        raise ProcessFailed("the paid tasks started too quickly to measure their share")
    return paid, free
