"""Handlers that the tests' child processes import, like a user's module.

Steps are declared inside their handlers, so that the other children do not spend time on importing the replay engine.
"""

import ctypes
import locale
import os
import re
import resource
import signal
import socket
import subprocess
import sys
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import tq
from tq import limits
from tq.errors import StaleFence
from tq.protocol.outcomes import build_failure
from tq.verdicts import Stopped
from tq.worker.context import Context, current
from tq.worker.handlers import Handlers

HANDLERS = Handlers()


@HANDLERS.handler("pid", executor="process")
def pid(payload: bytes, ctx: Context) -> bytes:
    return str(os.getpid()).encode()


@HANDLERS.handler("context", executor="process")
def context(payload: bytes, ctx: Context) -> bytes:
    return repr((ctx.id, ctx.type, ctx.queue, ctx.attempt, ctx.crashes, ctx.fence, ctx.deadline, ctx.headers)).encode()


@HANDLERS.handler("keeps", executor="process")
def keeps(payload: bytes, ctx: Context) -> bytes:
    """Save the payload as a checkpoint, and return the previous and the new checkpoint."""
    global last
    last = ctx
    old = ctx.checkpoint_data
    ctx.progress(1, 2, "begins")
    ctx.checkpoint(payload)
    ctx.progress(2, 2)
    return (old or b"nothing") + b" " + (ctx.checkpoint_data or b"nothing")


@HANDLERS.handler("pays", executor="process")
def pays(payload: bytes, ctx: Context) -> bytes:
    @tq.step(name="pay")
    def pay(cents: int) -> str:
        return f"{cents} by {current().step_id}"

    return pay(int(payload)).encode()


@HANDLERS.handler("pays-in-parts", executor="process")
def pays_in_parts(payload: bytes, ctx: Context) -> bytes:
    @tq.step(name="pay")
    def pay(part: int) -> int:
        return part

    return b"%d" % sum(pay(part) for part in range(int(payload)))


@HANDLERS.handler("dies-after-paying", executor="process")
def dies_after_paying(payload: bytes, ctx: Context) -> bytes:
    pays_in_parts(payload, ctx)
    os._exit(1)


@HANDLERS.handler("takes", executor="process")
def takes(payload: bytes, ctx: Context) -> bytes:
    """Save a checkpoint, and return the end of the dependencies' results."""
    ctx.checkpoint(b"here")
    return b" ".join([parent.result or b"" for parent in ctx.parents])[-20:]


last: Context | None = None


@HANDLERS.handler("talks-of-the-last", executor="process")
def talks_of_the_last(payload: bytes, ctx: Context) -> bytes:
    """Use the previous attempt's context, as a leaked thread might."""
    assert last is not None
    last.progress(99)
    time.sleep(2 * limits.PROGRESS_MS / 1000)  # Wait until the report has been sent.
    try:
        last.checkpoint(payload)
    except StaleFence as error:
        return type(error).__name__.encode()
    return b"kept"


@HANDLERS.handler("fail", executor="process")
def fail(payload: bytes, ctx: Context) -> bytes:
    raise ValueError("no luck")


@HANDLERS.handler("exit", executor="process")
def exit_(payload: bytes, ctx: Context) -> bytes:
    os._exit(int(payload))


@HANDLERS.handler("segfault", executor="process")
def segfault(payload: bytes, ctx: Context) -> bytes:
    ctypes.string_at(0)
    return b"survived"


@HANDLERS.handler("spin", executor="process")
def spin(payload: bytes, ctx: Context) -> bytes:
    """Create the file that the payload names, spin until stopped, and record the stop in that file."""
    path = Path(payload.decode())
    path.touch()
    try:
        while True:
            pass
    except Stopped:
        path.write_text(f"stopped cancelled={ctx.cancelled} lost={ctx.lost}")
        raise


@HANDLERS.handler("spawns", executor="process")
def spawns(payload: bytes, ctx: Context) -> None:
    """Start a detached process, one that ignores SIGTERM, and an orphan. Write their IDs to a file, and spin."""
    detached = subprocess.Popen(["sleep", "120"], start_new_session=True)
    stubborn = subprocess.Popen(["sh", "-c", "trap '' TERM; echo; exec sleep 120"], stdout=subprocess.PIPE)
    stubborn.stdout.readline()
    orphan = subprocess.check_output(["sh", "-c", "sleep 120 >/dev/null & echo $!"], text=True)
    draft = Path(f"{payload.decode()}.draft")
    draft.write_text(f"{detached.pid} {stubborn.pid} {orphan}")
    draft.rename(payload.decode())
    while True:
        pass


@HANDLERS.handler("step-times-out", executor="process")
def step_times_out(payload: bytes, ctx: Context) -> bytes:
    @tq.step(name="endless", timeout=0.01)
    def endless() -> None:
        while True:
            pass

    with suppress(TimeoutError):
        endless()
    return pid(payload, ctx)


@HANDLERS.handler("awaits", executor="process")
def awaits(payload: bytes, ctx: Context) -> None:
    """Spin while owning a child task."""
    with ctx.ensure_step_log().waits.owning(bytes(16)):
        spin(payload, ctx)


@HANDLERS.handler("stubborn", executor="process")
def stubborn(payload: bytes, ctx: Context) -> bytes:
    """Ignore every ``Stopped``."""
    Path(payload.decode()).touch()
    while True:
        try:
            time.sleep(60)
        except Stopped:
            continue


@HANDLERS.handler("hog", executor="process")
def hog(payload: bytes, ctx: Context) -> None:
    """Hold the GIL for hours in one C call, so that no other thread runs."""
    Path(payload.decode()).touch()
    re.match("(a+)+$", "a" * 60 + "b")


@HANDLERS.handler("signals", executor="process")
def signals(payload: bytes, ctx: Context) -> bytes:
    """Receive the signals that a terminal sends to the whole process group. A child must ignore them."""
    os.kill(os.getpid(), signal.SIGINT)
    os.kill(os.getpid(), signal.SIGTERM)
    sys.stderr.flush()
    return b"lives"


@HANDLERS.handler("close", executor="process")
def close(payload: bytes, ctx: Context) -> bytes:
    """Close every descriptor, including the pipe to the worker, and keep running."""
    os.closerange(3, 10_000)
    Path("/dev/null").read_bytes()
    time.sleep(float(payload or b"0"))
    return b"closed"


@HANDLERS.handler("fork", executor="process")
def fork(payload: bytes, ctx: Context) -> bytes:
    """Fork, and let the forked process do what the payload says."""
    if payload == b"in a pool":
        with ThreadPoolExecutor() as pool:
            return pool.submit(_fork, payload, ctx).result()
    return _fork(payload, ctx)


def _fork(payload: bytes, ctx: Context) -> bytes:
    if os.fork() == 0:
        os.close(2)  # Keep its traceback out of the test output.
        ctx.progress(99)
        match payload:
            case b"raises":
                raise ValueError("in the copy")
            case b"exits":
                sys.exit(3)
            case b"is stopped":
                raise Stopped
            case b"keeps":
                ctx.checkpoint(b"of the copy")
        return b"of the copy"
    os.wait()
    if payload == b"is stopped":
        os._exit(3)
    return payload


@HANDLERS.handler("spoil", executor="process")
def spoil(payload: bytes, ctx: Context) -> bytes:
    """Change every kind of process-wide state."""
    os.chdir("/")
    os.umask(0)
    os.environ.clear()
    os.environ["SPOILED"] = "yes"
    sys.path[:] = ["/nowhere"]
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1):
        signal.signal(number, signal.SIG_IGN)
    signal.setitimer(signal.ITIMER_REAL, 0.2)
    sys.setrecursionlimit(200)
    resource.setrlimit(resource.RLIMIT_NOFILE, (20, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    socket.setdefaulttimeout(0.001)
    warnings.simplefilter("error")
    locale.setlocale(locale.LC_ALL, "C")
    print("to be seen")
    for stream in (sys.stdin, sys.stdout):
        stream.close()
    sys.stderr = None  # type: ignore[assignment]
    return b""


@HANDLERS.handler("leave", executor="process")
def leave(payload: bytes, ctx: Context) -> bytes:
    """Leak threads or descriptors, depending on the payload."""
    if payload == b"threads":
        for _ in range(150):
            threading.Thread(target=threading.Event().wait, daemon=True).start()
    else:
        for _ in range(os.sysconf("SC_OPEN_MAX") * 2 // 3 if payload == b"descriptors" else 10):
            os.dup(0)
    return str(os.getpid()).encode()


@HANDLERS.handler("surroundings", executor="process")
def surroundings(payload: bytes, ctx: Context) -> bytes:
    time.sleep(float(payload))
    umask = os.umask(0)
    os.umask(umask)
    print(end="", flush=True)
    print(end="", file=sys.stderr, flush=True)
    signals = [signal.getsignal(number) is signal.SIG_IGN for number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1)]
    warnings.warn("nothing wrong", UserWarning, stacklevel=1)
    limits = sys.getrecursionlimit(), resource.getrlimit(resource.RLIMIT_NOFILE), socket.getdefaulttimeout()
    of_python = sys.path, sys.stdin.read(), locale.setlocale(locale.LC_ALL)
    return repr((os.getcwd(), umask, dict(os.environ), signals, limits, of_python)).encode()


@HANDLERS.handler("abandon", executor="process")
def abandon(payload: bytes, ctx: Context) -> None:
    """Block forever, while another thread exits the process with an outcome."""
    child: Any = ctx.channel
    threading.Timer(0.05, child.exit_with_outcome, (ctx, build_failure("Slow", "too slow", "", permanent=True))).start()
    threading.Event().wait()
