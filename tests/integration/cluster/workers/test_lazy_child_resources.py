"""In a child process, a lazy resource behaves like an eager one."""

import json

from tq import Retry

MODULE = """
import os, threading
from tq import App, resource

app, threads = App(), []

@app.resource("model", lazy=True)
def load():
    threads.append(threading.current_thread().name)
    os.environ[f"SET_BY_LOAD_{len(threads)}"] = "1"
    if len(threads) == 1:
        raise RuntimeError("the download failed")

@app.task(name="infer", executor="process")
def infer(model=resource()):
    variables = [name for name in os.environ if name.startswith("SET_BY_")]
    os.environ["SET_BY_TASK"] = "1"
    return [threads, variables]
"""


def test_factory_runs_on_the_main_thread_and_keeps_its_environment(sandbox, shared_broker, client):
    (sandbox.folder / "lazy_model.py").write_text(MODULE)
    sandbox.worker(shared_broker, "lazy_model", "--concurrency", "1").start()
    failed, *later = [client.wait(client.submit("infer", b"{}", retry=Retry(max_attempts=1)).id, 60) for _ in range(3)]
    assert failed.error[0].endswith("ResourceFailed")
    assert [json.loads(task.result) for task in later] == [[["MainThread"] * 2, ["SET_BY_LOAD_2"]]] * 2
