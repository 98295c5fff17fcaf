"""Celery worker processes."""

from tests.integration.cluster.processes import Process, eventually


def start_worker(worker: Process) -> Process:
    """Start or restart a Celery worker, and wait until it is ready."""
    expected_starts = worker.starts + 1
    worker.start()
    eventually("the worker is ready", lambda: worker.log.read_text().count(" ready.") == expected_starts, worker)
    return worker
