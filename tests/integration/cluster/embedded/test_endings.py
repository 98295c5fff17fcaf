"""The end of a block, Ctrl-C and SIGTERM neither repeat nor skip an embedded worker's tasks."""

import asyncio
import logging
import os
import signal
import subprocess
import sys
import threading
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from tests.integration.cluster.embedded.queues import WAIT_S, run_script, until
from tq import App, Stopped, TaskCancelled, TaskFailed, WaitTimeout, current
from tq.app.embedded import options, run
from tq.attempt import state


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    path = tmp_path_factory.mktemp("endings")
    with App(runtime="trio").embedded(path, concurrency=0):
        yield path


class Job(logging.Handler):
    """A task that runs until it is stopped, or until tq reports that it is waiting for the task."""

    def __init__(self, directory, name):
        super().__init__()
        self.app, self.directory = App(runtime="asyncio"), directory
        self.began, self.notices = threading.Event(), []
        self.between_checks = lambda: None

        @self.app.task(name=name, queue=name)
        def work() -> None:
            self.began.set()
            while not current().wait_cancelled(0.02):
                if self.between_checks() is None and self.notices:
                    return
            raise Stopped

        self.work = work

    def emit(self, record):
        if "1 running task" in record.getMessage():
            self.notices.append(record)

    def begin(self):
        self.running, self.queued = self.work.submit_many([(), ()])
        assert self.began.wait(WAIT_S)

    def embedded(self, **options):
        return self.app.embedded(self.directory, concurrency=1, **options)

    def states(self):
        with self.app:
            return [self.running.status().state, self.queued.status().state]


@pytest.fixture
def job(directory, monkeypatch):
    monkeypatch.setattr(options, "DRAIN_S", 0.1)  # Shorter than the time until the notice.
    job = Job(directory, f"job-{os.urandom(4).hex()}")
    logging.getLogger("tq").addHandler(job)
    yield job
    logging.getLogger("tq").removeHandler(job)


def end_block(job, error=None, **options):
    with (
        suppress(ValueError, SystemExit, KeyboardInterrupt, TaskFailed, WaitTimeout, ExceptionGroup),
        job.embedded(**options),
    ):
        job.begin()
        if error is not None:
            raise error


async def end_async_block(job, to_thread):
    async with job.embedded():
        await to_thread(job.begin)


async def end_lifespan(job):
    @asynccontextmanager
    async def lifespan():
        async with job.embedded():
            yield

    async with lifespan():
        await asyncio.to_thread(job.begin)


def stop(job):
    queue = job.embedded().start()
    job.begin()
    queue.stop()


ENDINGS = {
    "with": (end_block, True),
    "exit status 0": (lambda job: end_block(job, SystemExit(0)), True),
    "asyncio": (lambda job: asyncio.run(end_async_block(job, asyncio.to_thread)), True),
    "trio": (lambda job: trio.run(end_async_block, job, trio.to_thread.run_sync), True),
    "failed task": (lambda job: end_block(job, TaskFailed("it failed")), True),
    "failed tasks": (lambda job: end_block(job, ExceptionGroup("", [TaskFailed("a"), TaskCancelled("b")])), True),
    "failed task and bug": (lambda job: end_block(job, ExceptionGroup("", [TaskFailed("a"), ValueError()])), False),
    "failed task and drain": (lambda job: end_block(job, TaskFailed("it failed"), drain=0.1), False),
    "wait timeout": (lambda job: end_block(job, WaitTimeout("it is stuck")), False),
    "exception": (lambda job: end_block(job, ValueError()), False),
    "Ctrl-C": (lambda job: end_block(job, KeyboardInterrupt()), False),
    "explicit drain": (lambda job: end_block(job, drain=0.1), False),
    "lifespan": (lambda job: asyncio.run(end_lifespan(job)), False),
    "stop": (stop, False),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_only_a_normal_end_or_a_failed_result_waits_for_the_running_task(job, ending, caplog):
    end, waits = ENDINGS[ending]
    end(job)
    assert (job.states(), len(job.notices)) == (["completed" if waits else "pending", "pending"], waits)
    assert ("ending with TaskFailed" in caplog.text) == (ending in ("failed task", "failed tasks"))


def poll_result(job):
    with suppress(WaitTimeout):
        job.queued.result(timeout=0)


BLOCKS = {
    "wait": lambda job: job.app.client.wait(job.queued.id),
    "result": poll_result,
    "status": lambda job: job.queued.status(),
    "states": lambda job: job.app.client.states([job.queued.id]),
    "Ctrl-C": lambda job: job.notices and not job.notices.clear() and signal.raise_signal(signal.SIGINT),
}


@pytest.mark.parametrize("block", BLOCKS)
def test_end_of_a_block_gives_up_on_a_task_that_waits_for_a_queued_one_and_after_ctrl_c(job, block, monkeypatch):
    monkeypatch.setattr(state, "POLLING_MS_MIN", 0)
    monkeypatch.setattr(run, "BLOCKED_S", 0.1)
    job.between_checks = lambda: (current().draining and BLOCKS[block](job), "continue")
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        end_block(job)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert job.states() == ["pending", "pending"]


WAITING_CHILDREN = """
import os, time, tq
app = tq.App()
later = app.task(name="later", queue="elsewhere")(lambda: None)

@app.task(executor="process")
def refused() -> None:
    later.submit().result()

@app.task(executor="process")
def blocks() -> None:
    id = later.submit().id
    open("began", "w").close()
    app.client.wait(id)

if __name__ == "__main__":
    from tq.app.embedded import options
    options.DRAIN_S = 0.1
    with app.embedded("queue", queues=["default"], concurrency=1):
        print(app.client.wait(refused.submit().id).error[0])
        handle = blocks.submit()
        while not os.path.exists("began"):
            time.sleep(0.05)
    print(handle.status().state)
"""


def test_child_process_is_refused_a_wait_and_cannot_block_the_end_of_a_block(tmp_path):
    done = run_script(tmp_path, WAITING_CHILDREN)
    assert done.stdout.split() == ["tq.app.blocking_waits.BlockingWait", "pending"], done.stderr


PROGRAMS = """
import asyncio, os, signal, subprocess, time, trio, tq
signal.signal(signal.SIGINT, signal.default_int_handler)
app = tq.App()

def command(name, trap=""):
    return f"{trap} echo {name} >>began; until [ -e go ]; do sleep 0.05; done; echo {name} >>ended"

@app.task
def runs() -> None:
    subprocess.run(command("runs"), shell=True)
    subprocess.run("[ -e go ] || echo continued >>ended", shell=True)

@app.task(retry=tq.Retry(max_attempts=1))
def checks() -> None:
    subprocess.run(command("checks"), shell=True, check=True)

@app.task
def traps() -> None:
    subprocess.run(command("traps", "trap 'exit 0' INT;"), shell=True)

@app.task
def polls() -> None:
    program = subprocess.Popen(command("polls"), shell=True)
    while program.poll() is None:
        time.sleep(0.05)

@app.task(runtime="trio")
async def on_trio() -> None:
    await trio.run_process(command("on_trio"), shell=True, check=False)

@tq.step
async def convert() -> None:
    await (await asyncio.create_subprocess_shell(command("in_step"))).wait()

@app.durable_task(runtime="asyncio")
async def in_step() -> None:
    await convert()

@app.task
def finished_earlier() -> None:
    subprocess.run("echo finished_earlier | tee -a ended >>began", shell=True)
    open("waited", "w").close()
    while not tq.current().draining:
        time.sleep(0.05)

with app.embedded("queue", concurrency=8, drain=100):
    for handle in [task.options(idempotency_key=name).submit() for name, task in app.tasks.items()]:
        handle.result()
"""


def read_words(path):
    return sorted(path.read_text().split()) if path.exists() else []


def test_task_runs_again_only_if_ctrl_c_has_hit_its_program(tmp_path):
    names = ["checks", "finished_earlier", "in_step", "on_trio", "polls", "runs", "traps"]
    (tmp_path / "script.py").write_text(PROGRAMS)
    command = [sys.executable, "script.py"]
    with subprocess.Popen(command, cwd=tmp_path, start_new_session=True) as host:
        try:
            until(lambda: read_words(tmp_path / "began") == names and (tmp_path / "waited").exists())
        finally:
            os.killpg(host.pid, signal.SIGINT)
    (tmp_path / "go").touch()
    subprocess.run(command, cwd=tmp_path, timeout=WAIT_S, check=True)
    assert read_words(tmp_path / "ended") == names


SPARED_PROGRAMS = """
import os, signal, subprocess, sys, time, tq
app = tq.App()
LEAVE_GROUP = [sys.executable, "-c", "import os, sys; os.setpgrp(); os.execvp('sh', sys.argv[1:])"]

@app.task
def send(kind: str) -> None:
    if kind == "forgotten":
        program = subprocess.Popen(f"echo {kind} >>ended", shell=True)
        os.waitid(os.P_PID, program.pid, os.WEXITED | os.WNOWAIT)
        with open("ready", "a") as file:
            print(kind, file=file)
        while not os.path.exists("go"):
            time.sleep(0.05)
        return
    command = ["sh", "-c", f"echo {kind} >>ready; until [ -e go ]; do sleep 0.05; done; echo {kind} >>ended"]
    prepare = {"session": os.setsid, "ignores": lambda: signal.signal(signal.SIGINT, signal.SIG_IGN)}.get(kind)
    subprocess.run(command if prepare else LEAVE_GROUP + command, preexec_fn=prepare)

signal.signal(signal.SIGINT, lambda *_: None)
with app.embedded("queue"):
    for handle in [send.submit(kind) for kind in sys.argv[1:]]:
        handle.result()
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows the group of a process that has exited")
def test_task_runs_once_if_ctrl_c_has_spared_its_program(tmp_path):
    kinds = ["forgotten", "ignores", "leaves", "session"]
    (tmp_path / "script.py").write_text(SPARED_PROGRAMS)
    with subprocess.Popen([sys.executable, "script.py", *kinds], cwd=tmp_path, start_new_session=True) as host:
        try:
            until(lambda: read_words(tmp_path / "ready") == kinds)
            os.killpg(host.pid, signal.SIGINT)
        finally:
            (tmp_path / "go").touch()
    assert (host.returncode, read_words(tmp_path / "ended")) == (0, kinds)


TERMINATED_MAP = """
import asyncio, os, signal, threading, time, tq
app = tq.App()

@app.task(name="label", queue="{queue}")
def label(number: int) -> int:
    if number == 0:
        os.kill(os.getpid(), signal.SIGTERM)
    while not tq.current().draining:
        time.sleep(0.02)
    return number

def terminate_once_queued():
    while not app.client.list(queue="{queue}").tasks:
        time.sleep(0.02)
    os.kill(os.getpid(), signal.SIGTERM)

async def both():
    await asyncio.gather(label.amap(range(100), store="a.db"), label.amap(range(1, 100), store="b.db"))

with app.embedded({directory!r}, concurrency={concurrency}):
    if not {concurrency}:
        threading.Thread(target=terminate_once_queued).start()
    {call}
"""


@pytest.mark.parametrize(
    ("concurrency", "call"),
    [
        (2, "label.map(range(100), store='a.db')"),
        (0, "label.map(range(100), store='a.db')"),
        (0, "asyncio.run(both())"),
    ],
    ids=["own worker", "no worker", "concurrent maps"],
)
def test_sigterm_cancels_the_queued_calls_of_a_map(tmp_path, directory, concurrency, call):
    queue = f"map-{os.urandom(4).hex()}"
    script = TERMINATED_MAP.format(queue=queue, directory=str(directory), concurrency=concurrency, call=call)
    done = run_script(tmp_path, script)
    assert done.returncode in (-signal.SIGTERM, 128 + signal.SIGTERM), done.stderr
    with (app := App()).embedded(directory, concurrency=0):
        states = {task.state for task in app.client.list(queue=queue).tasks}
    assert states - {"completed"} == {"cancelled"}
