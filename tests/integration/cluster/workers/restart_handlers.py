"""Handlers for tests of restarts. A task's payload names the files with which the test observes and releases it."""

import os
import queue
import subprocess
import threading
import time
from pathlib import Path

from tq import Handlers
from tq.worker.lifecycle import restart_policy, restarts

restart_policy.SUSPICION_MS = restarts.BACKLOG_POLL_MS = 500
restart_policy.BLOCKED_MS_MAX = int(os.environ.get("BLOCKED_MS_MAX", 600_000))
if Path("broken").exists():
    threading.Thread(target=threading.Event().wait).start()
    raise RuntimeError("a deploy has broken the app")
assert "SET_BY_APP" not in os.environ
HANDLERS = Handlers()
LOCK = threading.Lock()
LEAKED = []
JOBS = queue.Queue()


def mark(name: bytes, pid: int) -> None:
    with open(name + b".started", "a") as file:
        print(pid, file=file)


def hold(payload, ctx):
    mark(payload, os.getpid())
    while not os.path.exists(payload + b".released"):
        time.sleep(0.02)


async def block(payload, ctx):
    hold(payload, ctx)


def pid(payload, ctx):
    os.environ["SET_BY_APP"] = "1"
    LEAKED.append(b"x" * int(payload or 0))
    return b"%d" % os.getpid()


def lock(payload, ctx):
    LOCK.acquire()
    hold(payload, ctx)


def needs_lock(payload, ctx):
    assert LOCK.acquire(timeout=float(payload))
    LOCK.release()


def delegate(payload, ctx):
    reply = queue.Queue()
    JOBS.put((payload, reply))
    reply.get()


def serve_jobs():
    while True:
        name, caller = JOBS.get()
        caller.put(hold(name, None))


def launch(payload, ctx):
    if not os.path.exists(payload + b".started"):
        mark(payload, subprocess.Popen(["sleep", "120"], start_new_session=payload == b"detached").pid)


def spawn(payload, ctx):
    launch(payload, ctx)
    ctx.wait_cancelled(120)


def orphan(payload, ctx):
    """Leave an orphan, and return its parent's exit code once the orphan has been reaped."""
    shell = subprocess.run(["sh", "-c", "sleep 0.1 & echo $!; exit 7"], stdout=subprocess.PIPE, check=False)
    while os.path.exists(f"/proc/{int(shell.stdout)}"):
        time.sleep(0.02)
    return b"%d" % shell.returncode


threading.Thread(target=serve_jobs, daemon=True).start()
for handler in (hold, block, pid, lock, needs_lock, delegate, launch, spawn, orphan):
    HANDLERS.register(handler.__name__, handler)
HANDLERS.register("block_asyncio", block, executor="asyncio")
HANDLERS.register("spawn_in_process", spawn, executor="process")
HANDLERS.register("launch_in_process", launch, executor="process")
