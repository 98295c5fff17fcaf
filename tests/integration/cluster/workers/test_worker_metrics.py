"""``tq worker --metrics`` with real workers, child processes and restarts."""

import os
from collections import Counter
from pathlib import Path
from urllib.request import urlopen

from celery import Celery
from prometheus_client.parser import text_string_to_metric_families

from tests.integration.cluster.processes import ROOT, Broker, Process, Sandbox, eventually
from tq import Client

MODULE = "tests.integration.cluster.workers.metrics_tasks"
WAIT_S = 60.0


def find_address(client: Client, worker: Process, other_than: str = "") -> str:
    """Wait until the worker has registered with a metrics address, and return that address."""
    addresses: set[str] = set()

    def is_registered() -> bool:
        addresses.update(found.info["metrics"] for found in client.workers() if found.info.get("pid") == worker.pid)
        addresses.discard(other_than)
        return bool(addresses)

    eventually("the worker has registered", is_registered, worker, WAIT_S)
    return addresses.pop()


def scrape(address: str) -> Counter[str]:
    """Return the sum of the samples with each name. Attempts are also summed under the name of their outcome."""
    with urlopen(f"http://{address}/metrics", timeout=WAIT_S) as response:
        families = list(text_string_to_metric_families(response.read().decode()))
    assert len(families) == len({family.name for family in families})
    sums: Counter[str] = Counter()
    for sample in (sample for family in families for sample in family.samples):
        for name in {sample.name, sample.labels.get("outcome", sample.name)}:
            sums[name] += sample.value  # type: ignore[assignment]
    return sums


def test_metrics_cover_threads_children_and_restarts(
    sandbox: Sandbox, shared_broker: Broker, client: Client, queue: str, tmp_path: Path
) -> None:
    configured, abandoned = tmp_path / "web-server", tmp_path / "tq-worker-metrics-abandoned"
    configured.mkdir()
    abandoned.mkdir()
    options = ["--queues", queue, "--concurrency", "1", "--max-tasks", "2", "--metrics", "127.0.0.1:0"]
    environ = {"TMPDIR": str(tmp_path), "PROMETHEUS_MULTIPROC_DIR": str(configured)}
    worker = sandbox.worker(shared_broker, MODULE, *options, path=[ROOT], environ=environ)
    worker.start()
    address = find_address(client, worker)
    (directory,) = tmp_path.glob("tq-worker-metrics-*")
    assert directory != abandoned

    def run(name: str) -> None:
        client.wait(client.submit(name, b"{}", queue=queue, content_type="application/json").id, WAIT_S)

    for name in ("thread", "killed", "process"):  # The second child is recycled after its two tasks.
        run(name)
    eventually("only the main process has a gauge", lambda: scrape(address)["last_order_size"] == 3, worker)
    sums = scrape(address)
    assert (sums["orders_total"], sums["order_size_count"], sums["order_size_sum"]) == (3, 3, 9)
    assert (sums["completed"], sums["crashed"]) == (3, 1)
    assert sums["tq_worker_run_seconds_count"] == sums["tq_worker_queue_wait_seconds_count"] == 4
    assert sums["tq_worker_slots"] == sums["tq_worker_connected"] == sums["shop_info"] == 1
    assert sums["process_resident_memory_bytes"] > 0
    assert {path.stem.rpartition("_")[2] for path in directory.iterdir()} == {str(worker.pid), "exited"}

    run("thread")  # The main process reaches --max-tasks.
    assert scrape(find_address(client, worker, other_than=address))["orders_total"] == 0
    assert worker.stop() == 0
    assert os.listdir(tmp_path) == [configured.name]
    assert os.listdir(configured) == []


def test_metrics_cover_celery_tasks(sandbox: Sandbox, shared_broker: Broker, client: Client, queue: str) -> None:
    url = f"tq://{shared_broker.address}"
    options = ["--celery", "--queues", queue, "--concurrency", "2"]
    environ = {"BROKER_URL": url, "TQ_WORKER_METRICS": "127.0.0.1:0"}
    worker = sandbox.worker(shared_broker, f"{MODULE}:celery", *options, path=[ROOT], environ=environ)
    worker.start()
    with Celery("caller", broker=url, set_as_current=False) as app:
        for id in [app.send_task("order", queue=queue).id for _ in range(4)]:
            client.wait(id, WAIT_S)
    sums = scrape(find_address(client, worker))
    assert sums["orders_total"] == sums["completed"] == 4
    assert worker.stop() == 0
