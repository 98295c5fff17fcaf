"""A coroutine that is never awaited stops its task, and so does a call that only the function's own thread may make."""

import asyncio
import gc
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager, suppress
from contextvars import copy_context
from textwrap import indent

import anyio
import pytest

from tests.unit.durable.deployment import Deployment
from tq import App, anow, first, now, patched, sleep, step
from tq.durable.operations import now as now_module
from tq.model.divergence import Cause
from tq.testing import memory_broker

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")

HELPERS = """
async def cool_off():
    await sleep(86_400)

async def notify():
    await mail.asubmit()

async def fail(*calls):
    raise KeyError

class Job:
    def __init__(self, call):
        self.call = call

def ask():
    request = approval.task()

async def aask():
    request = approval.task()

@contextmanager
def transaction():
    try:
        yield
    except BaseException:
        effects.append('rollback')
        raise
    effects.append('commit')

@asynccontextmanager
async def atransaction():
    with transaction():
        try:
            yield
        finally:
            await anyio.lowlevel.checkpoint()

class Swallowing:
    async def __aenter__(self): ...
    async def __aexit__(self, *error):
        effects.append('rollback' if isinstance(error[1], error[0]) else 'commit')
        return True

class Decorated(Swallowing):
    def __aexit__(*args):
        return Swallowing.__aexit__(*args)

async def later(call):
    await anyio.sleep(10)
    await call
"""


def run(body, kind="durable", runtime="asyncio", *, is_cancelled=False):
    """Run a task with the statements ``body``, and return its status and effects."""
    app, effects = App(runtime=runtime), []

    @step(name="do")
    async def do(name: str) -> None:
        effects.append(name)

    names = {"do": do, "effects": effects, "mail": app.task(name="mail")(lambda: effects.append("mail"))}
    names |= {"approval": app.promise("approval", bool), "shipped": app.signal("shipped", str), "__name__": "shop"}
    names |= {"asyncio": asyncio, "anyio": anyio, "gc": gc, "suppress": suppress, "sleep": sleep, "first": first}
    names |= {each.__name__: each for each in (AsyncExitStack, asynccontextmanager, closing, contextmanager)}
    names["sqlite3"] = sqlite3
    exec(f"{HELPERS}\nasync def sell():\n{indent(body, '  ')}", names)
    function = names["sell"]
    if kind == "step":
        in_step = step(name="sell")(function)

        async def function() -> None:
            await in_step()

    names["task"] = sell = (app.task if kind == "plain" else app.durable_task)(name="sell")(function)
    with memory_broker() as broker:
        broker.run(app)
        handle = sell.submit()
        broker.advance(30)
        if is_cancelled:
            assert handle.status().divergence
            handle.cancel()
            broker.advance(30)
        return handle.status(), effects


@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
@pytest.mark.parametrize(
    "mistake",
    [
        "cool_off()",
        "shipped.areceive()",
        "approval.task().aresult()",
        "match first(approval.task(), 60):\n  case 0, False:\n    return",
        "if not approval.task().aresult():\n  return",
        "_ = do('a')\n_ = None",
        "list(map(do, 'ab'))",
        "anyio.sleep(60)",
        "with suppress(KeyError):\n  await fail()\ncool_off()",
        "with suppress(KeyError):\n  await fail()\nif not approval.task().aresult():\n  return",
        "with suppress(KeyError):\n  await fail()\n_ = do('a')\n_ = None",
        "with suppress(KeyError):\n  await fail()\n_ = mail.asubmit()\n_ = None",
        "with suppress(KeyError):\n  await fail()\n_ = [shipped.areceive()]\n_ = None",
        "with suppress(KeyError):\n  await fail()\n_ = approval.acomplete('a', True)\n_ = None",
        "async def branch():\n  cool_off()\nasync with anyio.create_task_group() as tasks:\n  tasks.start_soon(branch)",
    ],
)
def test_unawaited_coroutine_pauses_before_the_next_step(mistake, runtime):
    status, effects = run(f"{mistake}\nawait do('pay')", runtime=runtime)
    assert ("was never awaited" in status.divergence.detail, effects) == (True, [])


@pytest.mark.parametrize("mistake", ["sleep(60)", "first(approval.task(), 60)", "do('a')", "cool_off()"])
def test_statement_without_await_stops_at_its_line(mistake):
    status, effects = run(f"ready = mail.task()\n{mistake}\neffects.append('pay')\nreturn ready")
    line = HELPERS.count("\n") + 4
    assert (f"<string>:{line}:" in status.divergence.detail, effects) == (True, [])


@pytest.mark.parametrize("kind", ["durable", "plain", "step"])
@pytest.mark.parametrize("schedule", ["call_later(60, ", "call_soon("])
def test_cancelled_callback_may_hold_a_coroutine(schedule, kind):
    timer = f"timer = asyncio.get_running_loop().{schedule}asyncio.create_task, later(do('a')))"
    status, effects = run(f"{timer}\ntimer.cancel()\nawait do('pay')", kind)
    assert (status.state, effects) == ("completed", ["pay"])


PAY = "effects.append('pay')"
EXIT = "effects.append('exit')"


@pytest.mark.parametrize("mistake", ["approval.task()", "do('a')"])
@pytest.mark.parametrize(
    "block",
    [
        f"try:\n  MISTAKE\nexcept KeyError:\n  pass\nelse:\n  {PAY}\nfinally:\n  {EXIT}",
        f"{EXIT}\ntry:\n  MISTAKE\nexcept KeyError:\n  pass\nreturn {PAY}",
        f"try:\n  with suppress(KeyError):\n    MISTAKE\nfinally:\n  await anyio.sleep(0)\n  {EXIT}",
        f"async with AsyncExitStack() as exits:\n  exits.callback(lambda: {EXIT})\n  MISTAKE",
        f"for _ in 'ab':\n  try:\n    MISTAKE\n    break\n  finally:\n    {EXIT}",
        f"def ask():\n  try:\n    MISTAKE\n    return 1\n  finally:\n    {EXIT}\nask()",
        f"try:\n  await fail()\nexcept KeyError as error:\n  MISTAKE\nfinally:\n  {EXIT}",
    ],
)
def test_last_statement_of_a_block_stops_its_task_after_the_exit(block, mistake):
    status, effects = run(f"{block.replace('MISTAKE', mistake)}\n{PAY}", "step")
    assert (status.divergence is not None, effects) == (True, ["exit"])


@pytest.mark.parametrize(
    ("block", "mistake"),
    [
        ("with transaction(): MISTAKE", "mail.task()"),
        ("with transaction():\n  MISTAKE", "do('a')"),
        ("with transaction():\n  MISTAKE", "cool_off()"),
        ("with transaction():\n  MISTAKE", "[mail.task() for _ in 'ab']"),
        ("with transaction():\n  MISTAKE", "mail.task() if effects else approval.task()"),
        ("with transaction():\n  MISTAKE", "ask()"),
        ("with transaction():\n  MISTAKE", "await aask()"),
        ("with transaction(), suppress(KeyError):\n  MISTAKE", "mail.task()"),
        ("with transaction():\n  try:\n    await fail()\n  except KeyError as error:\n    MISTAKE", "mail.task()"),
        ("with transaction():\n  try:\n    MISTAKE\n  finally:\n    with suppress(): pass", "mail.task()"),
        ("for _ in 'ab':\n  with transaction():\n    MISTAKE\n    continue", "mail.task()"),
        ("for _ in 'ab':\n  async with atransaction(): MISTAKE", "mail.task()"),
        ("with transaction():\n  async with AsyncExitStack():\n    MISTAKE", "do('a')"),
        ("async with Swallowing():\n  MISTAKE", "mail.task()"),
        ("async with Decorated():\n  MISTAKE", "mail.task()"),
    ],
)
@pytest.mark.parametrize("kind", ["step", "plain"])
def test_last_statement_of_a_transaction_rolls_it_back(block, mistake, kind):
    status, effects = run(f"{block.replace('MISTAKE', mistake)}\n{PAY}", kind)
    is_dead = kind == "plain" and not mistake.startswith("do")  # A call of a step begins a history.
    assert (status.state == "dead", status.divergence is None, effects) == (is_dead, is_dead, ["rollback"])


def test_transaction_of_a_c_extension_rolls_back():
    block = "with db:\n      db.execute('INSERT INTO t VALUES (1)')\n      mail.task()"
    _status, effects = run(
        "with closing(sqlite3.connect(':memory:')) as db:\n  db.execute('CREATE TABLE t (a)')\n"
        f"  try:\n    {block}\n  finally:\n    effects.append(db.execute('SELECT * FROM t').fetchall())",
        "step",
    )
    assert effects == [[]]


@pytest.mark.parametrize("call", ["ask()", "await aask()"])
def test_last_assignment_of_a_helper_is_not_an_alternative(call):
    status, effects = run(f"job = mail.task()\n{call}\n{PAY}\nreturn job")
    assert ("discards" in status.divergence.detail, effects) == (True, [])


def test_variable_of_a_finished_branch_stops_only_its_task():
    status, effects = run("await asyncio.create_task(aask())\nawait do('pay')")
    assert ("discards" in status.divergence.detail, effects) == (True, [])


def test_caught_error_does_not_list_a_large_variable():
    loop = "for text in 'abc':\n  with suppress(ValueError):\n    int(text)"
    measured = f"tracemalloc.start()\n{loop}\neffects.append(tracemalloc.get_traced_memory()[1])\ntracemalloc.stop()"
    _status, [peak] = run(
        f"import collections, tracemalloc\nc = collections.Counter(range(10**5))\n{measured}", "plain"
    )
    assert peak < 10**5


@pytest.mark.parametrize("kind", ["plain", "step"])
@pytest.mark.parametrize("mistake", ["mail.asubmit()", "notify()", "handle = mail.task().asubmit()"])
def test_code_that_is_not_replayed_runs_only_once(mistake, kind):
    status, effects = run(f"effects.append('sell')\n{mistake}", kind)
    assert (status.state == "dead", status.divergence is None, effects) == (kind == "plain", kind == "plain", ["sell"])


def test_leak_of_a_library_does_not_stop_a_plain_task():
    assert run("asyncio.sleep(0)", "plain")[0].state == "completed"


def test_task_does_not_continue_as_new_without_its_work():
    status, _effects = run("_ = cool_off()\n_ = None\ntask.continue_as_new()")
    assert "was never awaited" in status.divergence.detail


def test_paused_task_still_cleans_up():
    status, effects = run(
        "await do('a')\ntry:\n  cool_off()\n  await do('b')\nfinally:\n  await do('z')", is_cancelled=True
    )
    assert (status.state, effects) == ("cancelled", ["a", "z"])


@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
@pytest.mark.parametrize(
    "program",
    [
        "cool_off().close()",
        "first(approval.task(), 60).close()",
        "with suppress(KeyError):\n  await fail(do('a'), notify())",
        "with suppress(KeyError):\n  [do('a'), notify(), await fail()]",
        "try:\n  call = notify()\n  await fail()\n  await call\nexcept KeyError:\n  pass",
        "with suppress(KeyError):\n  for call in [fail(), do('a')]:\n    try: await call\n    except OSError: pass",
        "with suppress(KeyError):\n  await fail({n: (n, do(str(n))) for n in range(100)})",
        "with anyio.move_on_after(1):\n  await later(do('a'))",
        "with anyio.move_on_after(1):\n  await later(mail.task())",
        "with anyio.move_on_after(1):\n  await later(mail.task().aresult())",
        "async with anyio.create_task_group() as g:\n  g.start_soon(later, notify())\n  g.cancel_scope.cancel()",
        "calls = asyncio.Queue()\ncalls.put_nowait(do('a'))\nwith suppress(KeyError):\n  await fail()",
        "jobs = [Job(do('a')), Job(notify())]\nwith suppress(KeyError):\n  await fail()",
        "async def plan():\n  jobs = [Job(mail.task())]\n  await fail()\nwith suppress(KeyError):\n  await plan()",
        "with suppress(KeyError):\n  await fail((lambda call: lambda: call)(notify()))",
        "calls = [None, *[notify() for _ in range(20)], None]\nwith suppress(KeyError):\n  await fail()\ndel calls",
        "jobs = [Job(mail.asubmit())]\nwith suppress(KeyError):\n  await fail()\ndel jobs",
        "with suppress(KeyError):\n  await fail()\n_ = Job(mail.asubmit())\nwith suppress(KeyError):\n  await fail()",
        "from unittest.mock import AsyncMock\n(await AsyncMock().get()).raise_for_status()",
        "call = anyio.sleep(0)\nawait sleep(10)\nawait call",
        "cycle = [cool_off()]\ncycle.append(cycle)\ndel cycle\ngc.collect(0)",
    ],
)
def test_coroutine_that_is_closed_or_left_behind_does_not_count(program, runtime):
    status, effects = run(f"{program}\nawait do('pay')", runtime=runtime)
    assert (status.state, effects) == ("completed", ["pay"])
    gc.collect(1)  # Python warns about the unused coroutines here, and not in a later test.


@pytest.mark.parametrize("work", ["mail.task()", "do('b')"])
def test_branch_that_is_cancelled_at_the_end_may_hold_work(work):
    status, effects = run(f"backup = asyncio.create_task(later({work}))\nawait do('a')\nbackup.cancel()")
    assert (status.state, effects) == ("completed", ["a"])
    gc.collect(1)


@step
async def work() -> None: ...


@pytest.mark.usefixtures("histories_of_0_15")
def test_history_of_0_15_replays_its_unused_coroutines():
    def version(count):
        async def job() -> None:
            for call in [work() for _ in range(count)]:
                await call
                break
            await work()

        return job

    task = Deployment()
    task.completes(version(1))
    task.completes(version(2))
    assert "was never awaited" in Deployment().pauses(version(2)).detail


# ---- Other threads -----------------------------------------------------------------------------------


def in_thread(function):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(copy_context().run, function).result()


def run_job(function, declare="durable_task"):
    app = App(runtime="asyncio")
    job = getattr(app, declare)(name="job")(function)
    with memory_broker() as broker:
        broker.run(app)
        handle = job.submit()
        broker.advance(1)
        return handle.status()


def caught(function):
    with suppress(Exception):
        function()


def new_code():
    return patched("p")


@pytest.mark.parametrize(
    "call", [now, new_code, lambda: asyncio.run(anow()), lambda: caught(now), lambda: in_thread(new_code)]
)
def test_call_in_another_thread_pauses(call):
    divergence = Deployment().pauses(lambda: in_thread(call))
    assert (divergence.cause, "in a thread that the task has started" in divergence.detail) == (Cause.ERROR, True)


@pytest.mark.parametrize("call", [now, new_code])
def test_call_in_a_thread_of_a_coroutine_pauses(call):
    async def job() -> None:
        await asyncio.to_thread(call)

    assert "in a thread that the task has started" in run_job(job).divergence.detail


@pytest.mark.parametrize(
    "job",
    [
        lambda: in_thread(step(now)) is not None,
        lambda: step(name="read")(lambda: in_thread(now) is not None)(),
        lambda: new_code() and in_thread(new_code),
        lambda: asyncio.run(anow()) is not None,
    ],
)
def test_thread_may_read_in_a_step_and_repeat_a_patch(job):
    assert run_job(job).state == "completed"


def test_plain_task_may_call_patched_in_its_own_thread():
    assert run_job(new_code, "task").state == "completed"


def test_reading_that_an_old_worker_has_added_to_a_new_history_is_replayed(monkeypatch):
    task = Deployment()
    task.now = 1_000
    task.completes(lambda: str(now()))

    def job() -> list[str]:
        return [str(now()), str(in_thread(now))]

    with monkeypatch.context() as patch:
        patch.setattr(now_module, "refuse_in_thread", lambda *_arguments: None)
        times = task.completes(job)
    task.now += 1_000
    assert task.completes(job) == times


@pytest.mark.parametrize("guard", ["try: deep()\n  except KeyError: pass", "try: deep()\n  finally: pass"])
@pytest.mark.parametrize("kind", ["durable", "step", "plain"])
def test_task_survives_the_recursion_limit(guard, kind):
    body = f"def deep():\n  {guard}\ntry: deep()\nexcept RecursionError: await do('caught')"
    status, effects = run(body, kind)
    assert (status.state, effects) == ("completed", ["caught"])
