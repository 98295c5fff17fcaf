"""Run the recipes of docs/recipes/heavy-tasks.md with the real libraries, and disrupt them as the page describes."""

import json

import psutil
import pytest

from tests.integration.cluster.pages import blocks, follow
from tests.integration.cluster.processes import ROOT, eventually
from tq import Client, Retry

PAGE = ROOT / "docs" / "recipes" / "heavy-tasks.md"
WAIT_S = 90
pytestmark = [pytest.mark.release, pytest.mark.timeout(300)]

RECORDED_BATCH = """
def train_batch(number):
    with open("batches", "a") as file:
        print(number, file=file)
    while number == 2 and not current().draining:
        current().wait_cancelled(0.01)
"""
PROGRAM_TASK = """
import tempfile, tq

app = tq.App()

@app.task(executor="process")
def shell(script: str) -> None:
    with tempfile.TemporaryDirectory(prefix="scratch-", dir="."):
        run("sh", "-c", script)
"""
MEETING_TASK = """
import glob, tq

@app.task(executor="process", queue="gpu")
def meet(round: int, gpu: str = resource()) -> list:
    open(f"arrived-{round}-{os.getpid()}", "w").close()
    while len(glob.glob(f"arrived-{round}-*")) < 2:
        tq.current().wait_cancelled(0.01)
    return [os.environ.get("CUDA_VISIBLE_DEVICES"), os.getpid()]
"""


class Recipes:
    def __init__(self, sandbox, broker, client):
        self.sandbox, self.broker, self.client = sandbox, broker, client

    def start(self, module, *options, addition=""):
        [source] = [text for _language, text in blocks(PAGE) if text.startswith(f"# {module}.py")]
        (self.sandbox.folder / f"{module}.py").write_text(source + addition)
        worker = self.sandbox.worker(self.broker, module, *options)
        worker.start()
        return worker

    def submit(self, type, queue="default", **arguments):
        return self.client.submit(type, json.dumps(arguments).encode(), queue=queue).id

    def result(self, id):
        task = self.client.wait(id, WAIT_S)
        assert task.state == "completed", task.error
        return json.loads(task.result or "null")


@pytest.fixture
def recipes(sandbox):
    broker = sandbox.broker()
    broker.start_ready()
    with Client(broker.address) as client:
        yield Recipes(sandbox, broker, client)


def test_examples_work(sandbox):
    follow(sandbox, PAGE)
    assert max(file.stat().st_size for file in (sandbox.folder / "shared").iterdir()) > 10 * 2**20


def test_training_continues_after_a_shutdown(sandbox, recipes):
    worker, batches = recipes.start("training", addition=RECORDED_BATCH), sandbox.folder / "batches"
    id = recipes.submit("training.train", batches=5)
    eventually("the third batch has started", lambda: batches.exists() and "2" in batches.read_text(), worker, WAIT_S)
    assert worker.stop() == 0
    assert batches.read_text().split() == list("012")
    recipes.start("training", addition=RECORDED_BATCH)
    recipes.result(id)
    assert (batches.read_text().split(), recipes.client.get(id).attempt) == (list("01234"), 1)


def test_task_cleans_up_however_its_program_ends(sandbox, recipes):
    worker = recipes.start("programs", addition=PROGRAM_TASK)
    recipes.result(recipes.submit("programs.shell", script="true"))
    failing = recipes.client.submit(
        "programs.shell", b'{"script": "echo corrupt >&2; exit 3"}', retry=Retry(max_attempts=1)
    ).id
    assert "corrupt" in recipes.client.wait(failing, WAIT_S).error[1]
    id = recipes.submit("programs.shell", script="touch started; exec sleep 600")
    eventually("the program has started", (sandbox.folder / "started").exists, worker, WAIT_S)
    [scratch] = sandbox.folder.glob("scratch-*")
    recipes.client.cancel(id)
    assert recipes.client.wait(id, WAIT_S).state == "cancelled"
    assert not scratch.exists()


def test_each_process_keeps_its_own_gpu(recipes):
    def meet(round):
        return dict(map(recipes.result, [recipes.submit("inference.meet", "gpu", round=round) for _ in range(2)]))

    recipes.start("inference", "--queues", "gpu", "--concurrency", "2", "--no-replacement", addition=MEETING_TASK)
    pids = meet(1)
    assert pids.keys() == {"0", "1"}
    assert meet(2) == pids
    psutil.Process(pids["0"]).kill()
    assert meet(3).keys() == {"0", "1"}


def test_browser_is_relaunched_after_a_crash(recipes):
    def title():
        return recipes.result(recipes.submit("browsing.title", url="data:text/html,<title>Tea</title>"))

    worker = recipes.start("browsing", "--concurrency", "1")
    assert title() == "Tea"
    next(child for child in psutil.Process(worker.pid).children(recursive=True) if "chrom" in child.name()).kill()
    assert title() == "Tea"
    assert worker.stop() == 0
