"""A task that drops a workflow, or returns it in the wrong form, stops with the fix and repeats no effect."""

import asyncio
from copy import copy
from functools import cache

import pytest

from tq import App, InvalidRequest, Retry, TaskFailed, group, step
from tq.testing import inline, memory_broker

pytestmark = pytest.mark.roles(app="operator", reason="calls `retry`")

HELPERS = """
def flow():
    return group(invoice.task(n) for n in range(3)).then(total)

async def aflow():
    return flow()

def start():
    built = flow()
    built.submit()
    return built

def keep_all():
    return kept.extend(map(invoice.task, range(3)))

cached = cache(flow)
default = invoice.task(1)

class Service:
    async def run(self):  # The event loop resumes a coroutine through a method with this name.
        return flow()

    @cache
    def plan(self):
        return flow()
"""


class Billing:
    """An app whose task ``bill`` has one effect, and then runs the statements ``body``."""

    def __init__(self, body, kind="plain", *, effects=None, result="object", **options):
        self.app = app = App(runtime="asyncio")
        self.effects = effects = [] if effects is None else effects

        @app.task(name="invoice")
        def invoice(n: int) -> int:
            effects.append(n)
            return n

        total = app.task(name="total")(lambda counts: sum(counts))
        names = {"invoice": invoice, "total": total, "approval": app.promise("approval", bool), "effects": effects}
        names |= {"group": group, "cache": cache, "copy": copy, "asyncio": asyncio, "kept": [], "__name__": "billing"}
        names["load"] = step(name="load")(lambda: None)
        lines = ["load()" if kind == "plain with a step" else "pass", "effects.append('bill')", *body.splitlines()]
        head = f"{'async ' * ('await' in body)}def bill(){'' if result == 'object' else f' -> {result}'}:"
        exec(HELPERS + "\n    ".join([head, *lines]), names)
        function = names["bill"]
        if kind == "step":
            in_step = step(name="bill", retry=Retry())(function)
            function = lambda: in_step()  # noqa: E731
        self.bill = (app.task if kind.startswith("plain") else app.durable_task)(name="bill", **options)(function)


@pytest.mark.parametrize(
    "body",
    [
        "group(invoice.task(n) for n in range(3)).then(total)",
        "(\n  group([invoice.task(1)])\n  .then(total)\n)\nreturn 1",
        "group([invoice.task(1)])",
        "group([]).then(total)",
        "invoice.task(1)",
        "invoice.options(delay=1).task(*[1])",
        "approval.task()",
        "invoice.task(1) if effects else invoice.task(2)\nreturn 1",
        "chain = invoice.task(1)\nchain.then(invoice)\nreturn chain",
        "chain = invoice.task(1)\nchain.then(invoice.task(2))\nreturn chain",
        "chain = invoice.task(1)\nchain.on_failure(invoice, 2)\nreturn chain",
        "chain = invoice.task(1)\nchain.options(delay=1)\nreturn chain",
        "flow()",
        "await aflow()",
        "[invoice.task(n) for n in range(3)]",
        "[invoice.task(n + m) for n in range(3) if n for m in range(2)]\nreturn 1",
        "calls = [invoice.task(n) for n in range(3)]",
        "job = flow()",
        "job = invoice.task(1)\njob = job.then(invoice)",
        "for n in range(3):\n  result = invoice.task(n)",
        "try:\n  call = invoice.task(1)\n  call.options(delay=1)\n  call.submit()\nexcept Exception:\n  pass",
        "try:\n  await aflow()\nexcept Exception:\n  pass",
        "try:\n  flow()\nexcept BaseException:\n  return 1",
        "job = flow()\nif effects:\n  return None\nreturn job",
        "def later():\n  job.submit()\nkept.append(later)\njob = flow()",
        "global job\njob = flow()",
        "kept.append(flow())",
        "keep_all()",
        "cached()",
        "_ = invoice.task(1)",
        "calls = [invoice.task(n) for n in range(3)]\nreturn len(calls)",
        "calls = [invoice.task(n) for n in range(3)]\njob = group(calls)",
        "job = flow()\ntry:\n  {}['a']\nexcept KeyError:\n  pass",
        "plans = {n: [invoice.task(n)] for n in range(3)}",
        "job = flow()\njob.name, job.is_empty, repr(job)",
        "job = flow()\njob = None\ninvoice.submit(1)",
        "job = flow()\njob = None\ninvoice.submit_many([(1,)])",
        "job = flow()\njob = None\nreturn invoice.task(1)",
        "one, two = invoice.task(1), invoice.task(2)\ntwo.close()",
        "cycle = [flow()]\ncycle.append(cycle)",
        "await asyncio.to_thread(flow)\nawait asyncio.sleep(0.01)",
    ],
)
def test_discarded_workflow_ends_a_plain_task_at_its_first_attempt(body):
    billing = Billing(body, retry=Retry(max_attempts=3))
    with inline(billing.app), pytest.raises(TaskFailed, match=r"bill\(\) discards .* Return it"):
        billing.bill.submit().result()
    assert billing.effects == ["bill"]


@pytest.mark.parametrize(
    ("body", "runs"),
    [
        ("return flow()", 3),
        ("return await aflow()", 3),
        ("return await asyncio.create_task(aflow())", 3),
        ("return await asyncio.create_task(Service().run())", 3),
        ("return group(await asyncio.gather(Service().run(), Service().run()))", 6),
        ("service = Service()\nservice.plan()\nreturn service.plan()", 3),
        ("flow().submit()", 3),
        ("await flow().asubmit()", 3),
        ("start()", 3),
        ("group([])", 0),
        ("one = invoice.task(1)\nmany = flow()\nreturn one", 1),
        ("one = invoice.task(1)\nmany = flow()\none.submit()", 1),
        ("for n in range(3):\n  if n:\n    job.submit()\n  job = invoice.task(n)\njob.close()", 2),
        ("invoice.task(1).close()", 0),
        ("return {'a': invoice.task(1), 'b': flow()}['a']", 1),
        ("one = invoice.task(1)\nreturn {'a': one, 'b': flow()}['a']", 1),
        ("job = flow()\njob = invoice.task(1)\nreturn job", 1),
        ("one = invoice.task(1)\nboth = one.then(invoice)\nreturn one", 1),
        ("calls = [invoice.task(1), invoice.task(2)]\ncalls.pop()\nreturn group(calls)", 1),
        ("for job in [invoice.task(n) for n in range(3)]:\n  break\nreturn job", 1),
        ("job = flow()\nreturn default", 1),
        ("def offer():\n  other = flow()\n  if kept:\n    kept[0] = other\njob = flow()\noffer()\nreturn job", 3),
        ("def run():\n  for job in [flow(), flow()]: job.submit(); break\nrun()", 3),
        ("return copy(flow())", 3),
        ("try:\n  group([invoice.task(1), invoice.task('a')])\nexcept Exception:\n  pass", 0),
        ("try:\n  invoice.task(1).then(None)\nexcept Exception:\n  pass", 0),
        ("def plan():\n  job = flow()\n  raise KeyError\ntry:\n  plan()\nexcept KeyError:\n  pass", 0),
        ("for job in [invoice.task(n) for n in range(3)]:\n  job.submit()", 3),
        ("[invoice.task(n).submit() for n in range(3)]", 3),
        ("try:\n  job = flow()\nfinally:\n  job.submit()", 3),
    ],
)
def test_correct_task_completes(body, runs):
    billing = Billing(body)
    with inline(billing.app):
        billing.bill.submit().result()
    assert len(billing.effects) == 1 + runs


@pytest.mark.parametrize("kind", ["plain", "durable", "step", "plain with a step"])
@pytest.mark.parametrize(
    "statement",
    [
        "approval.task()",
        "if effects:\n  flow()",
        "job.then(invoice)",
        "[invoice.task(n) for n in range(3)]",
        "invoice.task(1) if effects else invoice.task(2)",
        "if approval.task():\n  pass",
    ],
)
def test_statement_that_only_builds_a_workflow_stops_at_its_line(statement, kind):
    billing = Billing(f"job = flow()\n{statement}\neffects.append('pay')\njob.submit()", kind)
    with memory_broker() as broker:
        broker.run(billing.app)
        handle = billing.bill.submit()
        broker.advance(1)
        status = handle.status()
    assert (status.state == "dead", status.divergence is None) == (kind == "plain",) * 2
    assert set(billing.effects) == {"bill"}


@pytest.mark.parametrize(
    "block",
    ["try:\n  flow()\nfinally:\n  effects.append('exit')", "with exits:\n  flow()", "with exits:\n  flow()\n  1"],
)
def test_stop_never_skips_the_exit_of_a_block(block):
    setup = "from contextlib import ExitStack\nexits = ExitStack()\nexits.callback(effects.append, 'exit')"
    billing = Billing(f"{setup}\n{block}\ninvoice.submit(1)")
    with inline(billing.app), pytest.raises(TaskFailed, match="discards"):
        billing.bill.submit().result()
    assert billing.effects == ["bill", "exit"]


def test_batch_that_forgets_a_workflow_fails():
    billing = Billing("pass")
    batch = billing.app.batch_task(name="batch", size=2)(lambda items: [len([billing.bill.task()]) for _ in items])
    with inline(billing.app), pytest.raises(TaskFailed, match="discards"):
        batch.submit(1).result()


def test_task_that_raises_before_it_submits_keeps_its_error_and_attempts():
    billing = Billing("job = flow()\nraise ConnectionError('down')", retry=Retry(max_attempts=2))
    with inline(billing.app), pytest.raises(TaskFailed, match="down"):
        billing.bill.submit().result()
    assert billing.effects == ["bill", "bill"]


def deploy(broker, worker, billing):
    worker.stop()
    broker.run(billing.app)
    broker.advance(600)


@pytest.mark.parametrize("kind", ["durable", "step", "plain with a step"])
def test_task_with_a_history_pauses_until_the_fix(kind):
    billing = Billing("flow()", kind)
    with memory_broker() as broker:
        worker = broker.run(billing.app)
        handle = billing.bill.submit()
        broker.advance(600)
        assert "discards" in handle.status().divergence.detail
        assert kind == "durable" or billing.effects == ["bill"]  # Only a durable function is written to be replayed.
        deploy(broker, worker, fixed := Billing("flow().submit()", kind))
        assert handle.status().state == "completed"
    assert sorted(fixed.effects[1:]) == [0, 1, 2]


@pytest.mark.parametrize("result", ["object", "list[int]"])
@pytest.mark.parametrize(
    ("body", "fix"),
    [
        ("return [invoice.task(n) for n in range(3)]", r"Return `group\(calls\)`"),
        ("return invoice.task(1), invoice.task(2)", r"Return `group\(calls\)`"),
        ("return {'a': invoice.task(1)}", r"Return `group\(calls\)`"),
        ("return flow().submit()", "without submitting it"),
        ("return [invoice.submit(n) for n in range(3)]", "without submitting it"),
    ],
)
def test_returned_calls_and_handles_get_their_fix(body, fix, result):
    billing = Billing(body, result=result)
    with inline(billing.app), pytest.raises(TaskFailed, match=fix):
        billing.bill.submit().result()
    assert billing.effects.count("bill") == 1


@pytest.mark.parametrize("kind", ["plain", "durable"])
@pytest.mark.parametrize(
    ("fixed_body", "state"),
    [
        ("return flow()", "completed"),
        ("return flow().submit().id", "completed"),
        ("return flow().submit()", "dead"),
        ("return group(invoice.task(n) for n in range(4)).then(total)", "waiting"),
    ],
)
def test_retry_after_a_returned_handle_repeats_no_member(kind, fixed_body, state):
    billing = Billing("return flow().submit()", kind)
    with memory_broker() as broker:
        worker = broker.run(billing.app)
        handle = billing.bill.submit()
        broker.advance(60)
        assert handle.status().state == "dead"
        deploy(broker, worker, Billing(fixed_body, kind, effects=billing.effects))
        handle.retry()
        broker.advance(60)
        assert handle.status().state == state
    assert sorted(effect for effect in billing.effects if effect != "bill") == [0, 1, 2]


def test_batch_that_returns_handles_fails_once():
    billing = Billing("return flow()")
    batch = billing.app.batch_task(name="batch", size=2)(lambda items: [billing.bill.submit() for _ in items])
    with inline(billing.app), pytest.raises(TaskFailed, match="`id`"):
        batch.submit(1).result()
    assert billing.effects.count("bill") == 1


def test_call_or_handle_as_an_argument_gets_its_fix():
    app = App()
    show = app.task(name="show")(lambda value: None)
    with inline(app):
        for value in show.task(1), show.submit(1):
            with pytest.raises(InvalidRequest, match="`id`"):
                show.submit(value)
