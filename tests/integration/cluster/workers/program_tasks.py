"""Tasks that start a program in each common way. As a script, this module is the host of an embedded worker.

A task's argument names its files. The program writes its ID to ``NAME.started``, and runs until ``NAME.released``
exists. The task writes ``NAME.continued`` if it gets past the program, and ``NAME.cleaned`` in its ``finally`` block.
"""

import asyncio
import os
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cache
from multiprocessing import get_context
from pathlib import Path

import psutil
import trio

import tq

app = tq.App(runtime="asyncio")
QUEUE = os.environ.get("RESTART_RIG", "default")
STEP_TIMEOUT_S = 2
SCRIPT = "echo $$ >> {0}.started; until [ -e {0}.released ]; do sleep 0.3; done"


def command(name, prelude=""):
    return ["sh", "-c", prelude + SCRIPT.format(name)]


def poll(name):
    program = subprocess.Popen(command(name))
    while program.poll() is None:
        time.sleep(0.1)


def run_in_pool(name):
    with ThreadPoolExecutor(1) as pool:
        for job in [pool.submit(subprocess.run, command(name)) for _ in range(2)]:
            job.result()


WAYS = {
    "run": lambda name: subprocess.run(command(name), check=False),
    "check": lambda name: subprocess.check_call(command(name)),
    "pipeline": lambda name: subprocess.run(f"sh -c '{SCRIPT.format(name)}' | cat", shell=True, check=False),
    "orphan": lambda name: subprocess.check_output(f"sh -c '{SCRIPT.format(name)}' &", shell=True),
    "own_environment": lambda name: subprocess.call(["env", "-i", *command(name)]),
    "own_group": lambda name: subprocess.call(command(name), process_group=0),
    "under_timeout": lambda name: subprocess.call(["timeout", "600", *command(name)]),
    "ignores_signal": lambda name: subprocess.call(command(name, "trap '' TERM; ")),
    "exits_with_0": lambda name: subprocess.call(command(name, "trap 'exit 0' TERM INT; ")),
    "system": lambda name: os.system(SCRIPT.format(name)),
    "popen": lambda name: os.popen(SCRIPT.format(name)).close(),
    "poll": poll,
    "pool": run_in_pool,
}


async def run_on_asyncio(name):
    await (await asyncio.create_subprocess_exec(*command(name))).wait()


@contextmanager
def observed(name):
    try:
        yield
        Path(f"{name}.continued").touch()
    finally:
        subprocess.run(["touch", f"{name}.cleaned"], check=True)


def start(name: str) -> None:
    with observed(name):
        WAYS[name.partition(".")[0]](name)


async def astart(name: str) -> None:
    with observed(name):
        if name.startswith("blocking"):
            WAYS["run"](name)
        elif name.startswith("trio_thread"):
            await trio.to_thread.run_sync(WAYS["run"], name)
        elif name.startswith("trio"):
            await trio.run_process(command(name), check=False)
        else:
            await (run_on_asyncio(name) if name.startswith("asyncio") else asyncio.to_thread(WAYS["run"], name))


app.task(name="thread", queue=QUEUE)(start)
app.task(name="process", queue=QUEUE, executor="process")(start)
app.task(name="asyncio", queue=QUEUE)(astart)
app.task(name="trio", queue=QUEUE, runtime="trio")(astart)


def is_alive(pid: str) -> bool:
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(int(pid)).status() != psutil.STATUS_ZOMBIE
    return False


def start_sibling(name: str) -> None:
    subprocess.Popen(command(f"{name}.sibling"))


@contextmanager
def timing_out(name: str, outcomes: list[str]):
    """Note whether the step has timed out, and whether its program was still running then."""
    try:
        yield
    except TimeoutError:
        pids = Path(f"{name}.started").read_text().split() if Path(f"{name}.started").exists() else []
        outcomes.append("overlap" if any(map(is_alive, pids)) else "timeout")


def time_out(name: str) -> list[str]:
    tq.step(timeout=600)(start_sibling)(name)
    with timing_out(name, outcomes := []):
        tq.step(timeout=STEP_TIMEOUT_S)(start)(name)
    return outcomes


async def atime_out(name: str) -> list[str]:
    await tq.step(name="sibling", timeout=600)(astart_sibling)(name)
    with timing_out(name, outcomes := []):
        await tq.step(timeout=STEP_TIMEOUT_S)(astart)(name)
    return outcomes


async def astart_sibling(name: str) -> None:
    start_sibling(name)


app.durable_task(name="thread_step", queue=QUEUE)(time_out)
app.durable_task(name="process_step", queue=QUEUE, executor="process")(time_out)
app.durable_task(name="asyncio_step", queue=QUEUE)(atime_out)
app.durable_task(name="trio_step", queue=QUEUE, runtime="trio")(atime_out)


async def probe(name: str) -> None:
    """Run a program that fails as expected, and then work without a program."""
    is_trio = name.startswith("trio")
    if is_trio:
        await trio.run_process(["false"], check=False)
    else:
        await (await asyncio.create_subprocess_exec("false", stdout=subprocess.PIPE)).communicate()
    Path(f"{name}.started").write_text(str(os.getpid()))
    while not Path(f"{name}.released").exists():
        await (trio if is_trio else asyncio).sleep(0.1)


app.task(name="asyncio_probe", queue=QUEUE)(probe)
app.task(name="trio_probe", queue=QUEUE, runtime="trio")(probe)


@app.task(name="retried", queue=QUEUE)
def retried(name: str) -> None:
    """Run a program that ignores SIGTERM, and that records whether an earlier attempt's program is still running."""
    check = f"for pid in $(cat {name}.started); do grep -qs '^State:.[RSD]' /proc/$pid/status && touch overlap; done; "
    subprocess.call(command(name, f"trap '' TERM; touch {name}.started; {check}"))


@app.resource("server", lazy=True)
def server():
    return subprocess.Popen(command("resource"))


@cache
def process_pool():
    return ProcessPoolExecutor(1, get_context("fork"))


def finish(name: str) -> None:
    subprocess.Popen(command(name))


app.task(name="finish", queue=QUEUE)(finish)
app.task(name="finish_in_child", queue=QUEUE, executor="process")(finish)


@app.task(name="share", queue=QUEUE)
def share(name: str, server: object = tq.resource()) -> None:
    subprocess.Popen(command("session"), start_new_session=True)
    subprocess.call(["setsid", "--fork", *command("daemon")])
    process_pool().submit(subprocess.call, command("process_pool"))
    start(name)


def end_children(name: str) -> None:
    """Clean up as programs do without tq: by signalling the process's new children, or a child process's group."""
    with open(f"{name}.started", "a") as file:
        print(os.getpid(), file=file)
    if name == "group":
        subprocess.call("trap 'kill 0' EXIT", shell=True)
        return
    earlier = set(psutil.Process().children(recursive=True))
    program = subprocess.Popen(["sleep", "600"])
    for child in set(psutil.Process().children(recursive=True)) - earlier:
        child.terminate()
    program.wait()


app.task(name="end_children", queue=QUEUE)(end_children)
app.task(name="end_group", queue=QUEUE, executor="process")(end_children)


@app.task(name="end_worker", queue=QUEUE)
def end_worker(name: str) -> None:
    """Run a script that signals its process group, and whose process ID tq cannot know."""
    if name == "system":
        os.system("kill 0")
    else:
        subprocess.call("sh -c 'kill 0'; true", shell=True)


@app.task(name="unchanged", queue=QUEUE)
def unchanged(name: str) -> list[object]:
    """Return what programs observe that could differ in a task."""
    os.putenv("SET_IN_C", "yes")
    open_files = psutil.Process().num_fds()
    for _ in range(50):
        os.popen("true").read()
    return [
        psutil.Process().num_fds() - open_files < 25,
        subprocess.check_output("read answer < /dev/tty; echo $answer $SET_IN_C", shell=True, text=True),
        [subprocess.call([sys.executable, "-ISc", f"import os; os.{call}()"]) for call in ("setsid", "setpgrp")],
        os.waitstatus_to_exitcode(os.system(b"""test "$0 it's" = 'sh it'"'"s && exit 7 # comment""")),
    ]


if __name__ == "__main__":
    with app.embedded(concurrency=32, drain=float(sys.argv[1])):
        while True:
            time.sleep(0.1)
