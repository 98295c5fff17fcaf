"""A new user's mistakes either work, or are reported while the program is still waiting."""

import sys

import pytest

from tests.integration.cluster.processes import Process, eventually, find_free_ports
from tq.devserver.processes import TQ_COMMAND

TASKS = """
from tq import App, Retry

app = App()

@app.task(retry=Retry(backoff_base=600))
def ratio(n: int) -> float:
    return 1 / n
"""


@pytest.fixture
def start(sandbox, shared_broker):
    def start(*argv, brokers=shared_broker.address):
        process = Process(f"process-{len(sandbox.processes)}", argv, sandbox.folder, {"TQ_BROKERS": brokers})
        sandbox.processes.append(process)
        process.start()
        return process

    return start


def expect_output(process, text):
    eventually(f"the output has {text}", lambda: text in process.log.read_text(), process, 60)
    assert process.alive


def test_waiting_program_reports_a_missing_broker(start):
    address = f"127.0.0.1:{find_free_ports(1)[0]}"
    expect_output(start(sys.executable, "-c", TASKS + "ratio.submit(1)", brokers=address), address)


def test_waiting_program_reports_a_missing_worker_and_then_completes(sandbox, start):
    (sandbox.folder / "late.py").write_text(TASKS)
    caller = start(sys.executable, "-c", "import late; assert late.ratio.submit(2).result() == 0.5")
    expect_output(caller, "tq worker")
    start(*TQ_COMMAND, "worker", "late")
    assert caller.wait(60) == 0
    assert len(caller.log.read_text().splitlines()) == 1


def test_waiting_program_reports_the_bug_in_its_task(sandbox, start):
    (sandbox.folder / "buggy.py").write_text(TASKS)
    start(*TQ_COMMAND, "worker", "buggy")
    program = "import buggy; task = buggy.ratio.submit(0)\nwhile not task.status().error: pass\ntask.result()"
    expect_output(start(sys.executable, "-c", program), "ZeroDivisionError")


def test_waiting_program_suggests_the_name_under_which_the_worker_imported_its_module(sandbox, start):
    (sandbox.folder / "billing.py").write_text(TASKS)
    (sandbox.folder / "backend").symlink_to(".")
    expect_output(start(*TQ_COMMAND, "worker", "backend.billing"), "session opened")
    caller = start(sys.executable, "-c", "import billing; billing.ratio.submit(1).result()")
    expect_output(caller, "backend.billing.ratio")


def test_interactive_task_can_be_redefined_but_needs_an_inline_broker(start):
    cells = """
from tq.testing import inline

@app.task
def ratio(n: int) -> float:
    return 3 / n

with inline(app):
    assert ratio.submit(2).result() == 1.5
ratio.submit(2).result()
"""
    expect_output(start(sys.executable, "-c", TASKS + cells), "tq.testing.inline")


def test_worker_reports_a_module_that_waits_during_its_import(sandbox, start):
    (sandbox.folder / "unguarded.py").write_text(TASKS + "ratio.submit(1).result()")
    expect_output(start(*TQ_COMMAND, "worker", "unguarded"), "__main__")


@pytest.mark.parametrize("target", ["shop.tasks", "src/shop/tasks.py", "src.shop.tasks"])
def test_src_layout(sandbox, start, client, target):
    package = sandbox.folder / "src" / "shop"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "tasks.py").write_text(TASKS)
    worker = start(*TQ_COMMAND, "worker", target)
    if target.startswith("src."):
        expect_output(worker, "as shop.tasks")
    else:
        assert client.wait(client.submit("shop.tasks.ratio", b'{"n": 2}').id, timeout=60).result == b"0.5"
        worker.stop()
