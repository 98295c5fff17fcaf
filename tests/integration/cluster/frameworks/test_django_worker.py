"""The Django worker's signals after endings that need real processes."""

import json
import sys

from tests.integration.cluster.processes import ROOT, SHORT_LEASES, Sandbox, eventually
from tq import Client, Retry

SETTINGS = """
INSTALLED_APPS = ["tq.contrib.django", "store"]
TASKS = {"default": {"BACKEND": "tq.contrib.django.TqBackend"}}
"""
TASKS = """
import os, signal
from django.tasks import signals, task
from tq import Stopped, current
from tq.contrib.django import app, options

@task()
@options(executor="process")
def end(how):
    if how == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    if how == "error":
        raise OSError
    try:
        if how == "cancellation":
            app.client.cancel(current().id)
        while True:
            current().wait_cancelled(0.1)
    except Stopped:
        if how != "late return":
            raise

def record(task_result, **_):
    assert task_result.worker_ids[-1] == "named"
    with open("finished", "a") as file:
        file.write(f"{task_result.id} {task_result.status}\\n")

signals.task_finished.connect(record)
"""


def write_project(sandbox: Sandbox) -> None:
    (sandbox.folder / "store").mkdir()
    for name, text in {"settings.py": SETTINGS, "store/__init__.py": "", "store/tasks.py": TASKS}.items():
        (sandbox.folder / name).write_text(text)


def test_task_finished_reports_each_final_state_once(sandbox: Sandbox) -> None:
    write_project(sandbox)
    finished = sandbox.folder / "finished"
    finished.touch()
    broker = sandbox.broker(SHORT_LEASES)
    broker.start_ready()
    argv = [sys.executable, "-m", "django", "tq_worker", "--settings", "settings", "-c", "2", "--name", "named"]
    worker = sandbox.process("worker", argv, [sandbox.folder, ROOT], {"TQ_BROKERS": broker.address})
    worker.start()
    timeouts = {"error": None, "cancellation": None, "timeout": 1, "late return": 1, "crash": None}
    retry = Retry(max_attempts=2, backoff_base=0.01)
    with Client(broker.address) as client:
        ids = [
            client.submit("store.tasks.end", json.dumps({"args": [how]}).encode(), retry=retry, timeout=timeout).id
            for how, timeout in timeouts.items()
        ]
        states = {id: client.wait(id, timeout=120).state for id in ids}
    eventually("all signals are sent", lambda: all(id in finished.read_text() for id in ids), worker, 60)
    assert worker.stop() == 0
    expected = [f"{id} {'SUCCESSFUL' if state == 'completed' else 'FAILED'}" for id, state in states.items()]
    assert sorted(finished.read_text().splitlines()) == sorted(expected)


def test_worker_for_a_tasks_module_recommends_manage_py(sandbox: Sandbox) -> None:
    write_project(sandbox)
    worker = sandbox.worker("127.0.0.1:1", "store.tasks", path=[sandbox.folder, ROOT])
    worker.start()
    assert worker.wait(60) != 0
    assert "`tq worker manage.py`" in worker.log.read_text()
