"""Runs one release's cluster, worker and client. It reads row names from stdin, and prints each row's cost as JSON."""

import gc
import json
import os
import resource
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil

from tests.support.fault_injection.machine import Machines
from tq.bench.testbed import BenchCluster

COUNTERS = {"tq_requests_total": "requests", "tq_log_entries_total": "entries"}
CELERY_WORKER = [sys.executable, "-m", "celery", "--app", "tests.tools.sweep.celery_tasks", "worker", "--concurrency=2"]


def read_cpu_s(cluster):
    """Return the CPU time of the client, the brokers and the worker, with their children."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    total_s = time.process_time() + children.ru_utime + children.ru_stime
    for server in (*cluster.brokers, *cluster.workers):
        parent = psutil.Process(server.pid)
        for process in (parent, *parent.children(recursive=True)):
            with suppress(OSError):  # The process has just ended.
                total_s += time.clock_gettime(~process.pid << 3 | 2)  # Linux's CPU clock of that process.
    return total_s


def read_counters(cluster):
    counts = dict.fromkeys(COUNTERS.values(), 0.0)
    for broker in cluster.brokers:
        for name, _, value in (line.partition(" ") for line in broker.http("/metrics")[1].splitlines()):
            if name in COUNTERS:
                counts[COUNTERS[name]] += float(value)
    return counts


def measure(cluster, count, work):
    gc.collect()
    before = {**read_counters(cluster), "cpu_s": read_cpu_s(cluster), "wall_s": time.monotonic()}
    work(count)
    after = {"wall_s": time.monotonic(), "cpu_s": read_cpu_s(cluster), **read_counters(cluster)}
    return {name: (after[name] - before[name]) / count for name in before}


def main(nodes, sync_ms):
    cluster = BenchCluster(nodes)
    if sync_ms:
        machines = Machines(Path.cwd())
        for broker in cluster.brokers:
            machines.under(broker).sync_ms = sync_ms
    with cluster:
        os.environ["TQ_BROKERS"] = cluster.addresses
        cluster.start_workers(1, None, "tests.tools.sweep.tasks", ["--queues", "default"])
        from tests.tools.sweep.rows import ROWS  # The app reads the addresses.

        gc.freeze()
        print(json.dumps(list(ROWS)), flush=True)
        celery = cluster.sandbox.process("celery", CELERY_WORKER, environ={"TQ_BROKERS": cluster.addresses})
        for line in sys.stdin:
            if line.startswith("Celery") and celery not in cluster.workers:
                celery.start()
                cluster.workers.append(celery)
            print(json.dumps(measure(cluster, *ROWS[line.strip()])), flush=True)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
