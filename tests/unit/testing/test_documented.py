"""Uses each documented feature as a user's test would, to show that the checkers accept correct programs.

The checkers in ``tq/sim/checkers`` verify all of tq's guarantees, so a feature that they do not model would fail a
correct test. Each scenario therefore asserts only that its feature was exercised.
"""

import re
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.support.blocking_waits import block_for
from tq import (
    After,
    App,
    Debounce,
    Fatal,
    GroupSpec,
    InvalidState,
    Retry,
    RetryAfter,
    Snooze,
    TaskSpec,
    Unique,
    WaitTimeout,
    Workflow,
    current,
    group,
)
from tq.testing import MemoryBroker, cluster, inline, memory_broker

app = App(runtime="trio")
ran: list[Any] = []
once = Retry(max_attempts=1)


@app.task
def note(what: Any = None) -> Any:
    ran.append(what)
    return what


@app.task(retry=Retry(max_attempts=2, backoff_base=1))
def fail(what: Any = None) -> None:
    raise ValueError(what)


@app.task
def slow(seconds: float = 60) -> float:
    ran.append(seconds)
    current().wait_cancelled(seconds)
    return seconds


@app.task
async def aslow(seconds: float = 60) -> float:
    await trio.sleep(seconds)
    return seconds


@app.task
def total(values: list[Any]) -> int:
    return len(values)


@app.task
def count_parents(_what: str = "") -> int:
    return len(current().parents)


@app.task
def later(seconds: float) -> Workflow[float]:
    return aslow.task(seconds)


@app.task
def fans_out(count: int) -> Workflow[int]:
    return group(note.task(n) for n in range(count)).then(total)


@app.task
def adds(count: int) -> int:
    for n in range(count):
        current().group.submit(note.task(n))
    return count


@app.task
def saves() -> bytes | None:
    context = current()
    if context.checkpoint_data is None:
        context.progress(1, 2, "half")
        context.checkpoint(b"half")
        raise Retry.after(5)
    return context.checkpoint_data


@app.task
def undecided(how: str) -> int:
    if current().attempt == 1 and how == "later":
        raise Retry.after(30)
    if how == "fatal":
        raise Fatal("no")
    if how == "snooze" and not ran:
        ran.append(how)
        raise Snooze(30)
    return current().attempt


Scenario = Callable[[MemoryBroker], Any]
SCENARIOS: dict[str, Scenario] = {}


def scenario(function: Scenario) -> Scenario:
    SCENARIOS[function.__name__] = function
    return function


# ---- submit ----------------------------------------------------------------------------------------------


@scenario
def the_same_id_and_idempotency_key(broker: MemoryBroker) -> None:
    first = note.options(idempotency_key="k").submit(1)
    assert note.options(idempotency_key="k").submit(1).outcome == "duplicate"
    assert note.options(id=first.id, idempotency_key="k").submit(1) == first
    first.result()
    assert note.options(idempotency_key="k").submit(1).result() == 1


@scenario
def unique_keys(broker: MemoryBroker) -> None:
    for key in ("u", Unique("p", during="pending"), Unique("s", seconds=60)):
        mine = slow.options(unique=key)
        first = mine.submit(5)
        broker.advance(1)
        mine.submit(6)
        first.result()
        mine.submit(7)
        broker.advance(100)
        mine.submit(8)
    flow = note.options(unique="f")
    flow.options(delay=5).task(1).then(note).submit()
    flow.task(1).then(note).submit().result()


@scenario
def a_unique_key_that_a_failed_attempt_takes_again(broker: MemoryBroker) -> None:
    key = Unique("again", during="pending")
    undecided.options(unique=key).submit("later")
    broker.run_until_idle()
    undecided.options(unique=key).submit("later")
    broker.advance(100)


@scenario
def debounced_tasks(broker: MemoryBroker) -> None:
    mine = note.options(unique=Debounce("d", 5, at_most=12))
    flow = mine.task(1).then(note).submit()
    both = group([mine.options(unique=Debounce("g", 5)).task(1), note.task(2)]).then(total).submit()
    rescued = mine.options(unique=Debounce("r", 5)).task(1).on_failure(count_parents).submit()
    for n in range(6):
        broker.advance(3)
        mine.submit(n)
        mine.options(unique=Debounce("g", 5)).submit(n)
        mine.options(unique=Debounce("r", 5)).submit(n)
    assert flow.result() != 1
    assert both.result() == 2
    rescued.result()


@scenario
def a_batch_with_refusals(broker: MemoryBroker) -> None:
    broker.client.set_queue("small", max_length=2)
    specs = [TaskSpec(note.name, queue="small") for _ in range(4)]
    assert [one.outcome for one in broker.client.submit_many(specs)].count("queue_full") == 2


# ---- times -----------------------------------------------------------------------------------------------


@scenario
def times_of_a_task(broker: MemoryBroker) -> None:
    note.options(delay=5).submit()
    note.options(not_before=broker.now + timedelta(seconds=5)).submit()
    note.options(queue="unserved", expires_in=5).submit()
    note.options(queue="unserved", deadline=5).submit()
    note.options(result_ttl=1).submit()
    for task in (slow, aslow):
        task.options(timeout=5, retry=Retry(max_attempts=2)).submit()
        task.options(deadline=5).submit()
    broker.advance(200)


@scenario
def defaults_of_a_queue(broker: MemoryBroker) -> None:
    broker.client.set_queue("default", timeout=5, expires_in=10, retry=Retry(max_attempts=2), result_ttl=1)
    slow.submit()
    fail.options(retry=None).submit()
    broker.client.submit(note.name, b"{}", delay=60)
    broker.advance(200)


@scenario
def retention_of_a_queue(broker: MemoryBroker) -> None:
    broker.client.set_queue("default", finished_keep=0, dead_keep=5)
    for flow in (note.task(1).then(note), fail.task(1).then(note), group([note.task(1)])):
        flow.submit()
    broker.advance(100)
    assert broker.client.list().tasks == []


@scenario
def weeks_pass(broker: MemoryBroker) -> None:
    first = note.options(idempotency_key="w", unique="w").submit(1)
    fail.submit()
    broker.advance(40 * 86_400)
    assert note.options(idempotency_key="w", unique="w").submit(2) != first


# ---- verdicts and checkpoints -------------------------------------------------------------------------


@scenario
def verdicts(broker: MemoryBroker) -> None:
    for how in ("later", "fatal", "snooze", "none"):
        undecided.submit(how)
    broker.run_until_done()


@scenario
def checkpoints(broker: MemoryBroker) -> None:
    assert saves.submit().result() == b"half"


# ---- cancel, retry, purge ----------------------------------------------------------------------------------


@scenario
def cancels(broker: MemoryBroker) -> None:
    note.options(delay=50).submit().cancel()
    for task in (slow, aslow):
        running = task.submit()
        broker.advance(1)
        running.cancel(wait=30, grace=5)
    flow = note.options(delay=50).task(1).then(note).on_failure(count_parents).submit()
    flow.cancel()
    several = group(aslow.task(60) for _ in range(3)).submit()
    broker.advance(1)
    several.cancel()
    alone = group(aslow.task(60) for _ in range(3)).submit()
    broker.advance(1)
    broker.client.cancel(alone.id)
    note.options(delay=50).submit()
    broker.client.cancel_where(queue="default")
    broker.run_until_done()


@scenario
def retries_by_hand(broker: MemoryBroker) -> None:
    one = fail.submit()
    flow = fail.task(1).then(note).submit()
    members = group([fail.task(1), note.task(1)]).then(total).submit()
    late = note.options(queue="unserved", deadline=1, expires_in=1).submit()
    stopped = note.options(delay=60).submit()
    stopped.cancel()
    broker.run_until_done()
    for handle in (one, flow, members, late, stopped):
        handle.retry()
    broker.run_until_done()
    broker.client.retry_where(state="dead")
    broker.run_until_done()


@scenario
def purges(broker: MemoryBroker) -> None:
    one, several = note.submit(), group([note.task(1), note.task(2)]).submit()
    several.result()
    one.result()
    broker.client.purge(one.id)
    broker.client.purge(several.id)
    fail.submit()
    broker.run_until_done()
    broker.client.purge_where(state="ended")
    broker.advance(5)
    note.submit(2).result()


@scenario
def rejected_changes_have_no_effect(broker: MemoryBroker) -> None:
    handle = aslow.submit(5)
    broker.advance(1)
    for change in (handle.retry, lambda: broker.client.purge(handle.id)):
        with pytest.raises(InvalidState):
            change()
    assert handle.result() == 5


@scenario
def a_cancel_of_all_while_handlers_submit(broker: MemoryBroker) -> None:
    group([adds.task(2), note.options(delay=20).task(1)]).submit()
    broker.client.cancel_where(queue="default")
    broker.run_until_done()


@scenario
def a_debounced_task_of_high_priority(broker: MemoryBroker) -> None:
    first = note.options(unique=Debounce("h", 10), priority=200).submit(1)
    note.submit(2).result()
    first.result()


# ---- queues and limits -------------------------------------------------------------------------------------


@scenario
def a_paused_queue(broker: MemoryBroker) -> None:
    broker.client.pause("default", "work")
    handle = note.submit()
    broker.advance(60)
    assert handle.status().state == "pending"
    broker.client.resume("default")
    handle.result()


@scenario
def limits_of_a_queue(broker: MemoryBroker) -> None:
    broker.client.set_queue("default", concurrency=1, rate="1/s", wait_max=2, key_concurrency=1, key_rate="1/s")
    for n in range(30):
        aslow.options(priority=10 if n % 5 == 0 else 200).submit(1)
        note.options(priority=n).submit()
    broker.run_until_done()


@scenario
def low_priorities_that_waited_for_long(broker: MemoryBroker) -> None:
    broker.client.set_queue("default", wait_max=1)
    for n in range(20):
        aslow.options(priority=10).submit(1)
        aslow.options(priority=200).submit(1)
        broker.advance(0.1 * n)
    broker.run_until_done()


@scenario
def keys(broker: MemoryBroker) -> None:
    for n in range(12):
        key = f"k{n % 3}"
        aslow.options(order_key=key, priority=n).submit(1)
        aslow.options(concurrency_key=key, concurrency=2, priority=n).submit(1)
        note.options(rate_key=key, rate="2/s", priority=n).submit(1)
        note.options(fair_key=key).submit(1)
    broker.run_until_done()


# ---- workflows ---------------------------------------------------------------------------------------------


@scenario
def workflows(broker: MemoryBroker) -> None:
    note.task(1).then(note).then(note.task(2)).on_failure(count_parents).submit().result()
    fail.task(1).then(note).on_failure(count_parents).then(note).submit()
    group([note.task(1), fail.task(2)], failed="keep").then(total).submit().result()
    group([note.task(1), fail.task(2)], failed="skip").then(total).submit().result()
    group([note.task(1), fail.task(2)]).then(total).on_failure(count_parents).submit()
    group([group([note.task(1)]), group([])]).then(total).submit().result()
    first = fail.submit()
    broker.client.submit(count_parents.name, b"{}", depends_on=[After(first.id, "failure", result_to="")])
    broker.client.submit(count_parents.name, b"{}", depends_on=[After(first.id, "done")])
    note.options(depends_on=[first.id]).submit()
    broker.run_until_done()


@scenario
def functions_that_return_workflows(broker: MemoryBroker) -> None:
    assert fans_out.submit(3).result() == 3
    cancelled, late, retried = later.submit(60), later.options(deadline=5).submit(60), later.submit(1)
    broker.advance(1)
    cancelled.cancel()
    broker.advance(100)
    assert late.status().state == "dead"
    retried.result()


@scenario
def groups_that_grow(broker: MemoryBroker) -> None:
    assert len(group([adds.task(3)]).submit().results()) == 4
    first, second = broker.client.new_ids(2)
    created = broker.client.new_ids(1)[0]
    broker.client.submit_groups(
        [TaskSpec(note.name, b"{}", id=first)], [GroupSpec(created, [first], "open", open_for=5)]
    )
    broker.client.submit_groups([TaskSpec(note.name, b"{}", id=second)], [GroupSpec(created, [second], open_for=5)])
    broker.run_until_idle()
    broker.advance(60)
    assert broker.client.group(created).reason == "abandoned"


# ---- schedules ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("overlap", ["skip", "queue", "cancel", "allow"])
@pytest.mark.parametrize("task", [slow, aslow])
def test_overlapping_schedule_runs(task: Any, overlap: Any) -> None:
    mine = App(runtime="trio")
    mine.cron("@every 60s", overlap=overlap)(mine.task(name="run")(task.function))
    with memory_broker() as broker:
        broker.run(mine)
        broker.advance(400)
        assert broker.client.get_cron("run").runs > 2


@scenario
def schedules(broker: MemoryBroker) -> None:
    client = broker.client
    client.set_cron("a", "@every 60s", note.name, b"{}", jitter=5, misfire="all", overlap="allow")
    client.set_cron("b", "@every 60s", slow.name, b"{}", deadline=5, retry=once)
    client.set_cron("c", "@every 60s", slow.name, b'{"seconds": 70}', expires_in=30, overlap="queue", timeout=65)
    client.set_cron("d", "@every 60s", fail.name, b"{}", unique="d")
    client.set_cron("e", "@every 60s", note.name, b"{}", unique=Debounce("e", 90))
    client.run_cron("a")
    broker.advance(200)
    client.pause_cron("a", "for now")
    broker.advance(70)
    client.resume_cron("a")
    client.remove_cron("b")
    client.retry_where(state="dead")
    broker.advance(70)
    for name in "acde":
        client.remove_cron(name)
    client.cancel_where(queue="default")
    broker.run_until_done()


# ---- workers -----------------------------------------------------------------------------------------------


@scenario
def workers_that_come_and_go(broker: MemoryBroker) -> None:
    other = broker.worker(app, name="other", concurrency=1)
    handles = [aslow.submit(30) for _ in range(8)]
    broker.advance(1)
    other.kill()
    broker.advance(100)
    third = broker.worker(app, name="third")
    aslow.submit(50)
    broker.advance(1)
    third.stop()
    assert [handle.result() for handle in handles] == [30] * 8


def test_task_that_kills_its_workers_becomes_poison() -> None:
    with memory_broker() as broker:
        broker.use(app)
        handle = aslow.submit(1_000)
        for n in range(12):
            worker = broker.worker(app, name=f"w{n}")
            broker.advance(1)
            worker.kill()
            broker.advance(60)
        assert handle.status().reason == "poison"


@scenario
def a_session_of_the_client(broker: MemoryBroker) -> None:
    broker.client.submit("mine", queue="q", retry=once)
    with broker.client.register_worker(["mine"], ["q"]) as session:
        (grant,) = session.claim(1)
        session.complete(grant, b"done")


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario_with_memory_broker(name: str) -> None:
    ran.clear()
    with memory_broker() as broker:
        broker.run(app)
        SCENARIOS[name](broker)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["debounced_tasks", "schedules", "cancels", "workflows", "purges"])
def test_scenario_with_cluster(name: str) -> None:
    ran.clear()
    with cluster(3) as nodes:
        nodes.run(app)
        SCENARIOS[name](nodes)  # type: ignore[arg-type]


@pytest.mark.parametrize("name", ["workflows", "unique_keys", "verdicts", "keys"])
def test_scenario_with_inline(name: str) -> None:
    ran.clear()
    with inline(app) as time:
        SCENARIOS[name](time)  # type: ignore[arg-type]


# ---- time --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("overlap", ["skip", "queue", "cancel", "allow"])
def test_advance_starts_no_handlers_past_the_requested_time(overlap: Any) -> None:
    """A ``def`` handler that has started must finish, because it runs in the test's thread. No other one starts."""
    mine = App()
    start_times: list[float] = []

    @mine.cron("@every 60s", overlap=overlap)
    @mine.task
    def sync() -> None:
        start_times.append(broker.now.timestamp())
        current().wait_cancelled(90)

    with memory_broker() as broker:
        broker.run(mine)
        start = broker.now.timestamp()
        for n in range(1, 4):
            broker.advance(300)
            assert 300 * n <= broker.now.timestamp() - start <= 300 * n + 90 * n
    assert 6 <= len(start_times) <= 20


@pytest.mark.slow
@pytest.mark.parametrize("overlap", ["queue", "allow"])
def test_wait_ends_despite_back_to_back_scheduled_runs(overlap: Any) -> None:
    mine = App()
    task = mine.task(name="run")(slow.function)
    mine.cron("@every 10s", kwargs={"seconds": 90}, overlap=overlap)(task)
    with memory_broker() as broker:
        broker.run(mine)
        broker.advance(45)
        begin = broker.now.timestamp()
        assert task.submit(1).result() == 1
        assert task.options(delay=100).submit(2).result(timeout=1_000) == 2
        with pytest.raises(WaitTimeout):
            broker.run_until_idle(timeout=600)
        assert broker.now.timestamp() - begin < 2_000


def test_endless_sync_handler_is_reported() -> None:
    mine = App()

    @mine.task
    def polls() -> None:
        while not current().wait_cancelled(10):
            pass

    with memory_broker() as broker:
        broker.run(mine)
        polls.submit()
        with pytest.raises(WaitTimeout, match="`async def`"):
            broker.advance(300)


def test_handler_can_wait_for_a_task_past_the_requested_time() -> None:
    mine = App()

    @mine.task
    def inner() -> int:
        return 5

    @mine.task
    def outer() -> int:
        current().wait_cancelled(90)
        return block_for(inner.submit())

    with memory_broker() as broker:
        broker.run(mine)
        handle = outer.submit()
        broker.advance(10)
        assert handle.result() == 5


def test_debounce_example_writes_the_newest_value_last() -> None:
    guide = (Path(__file__).parents[3] / "docs/guides/idempotency.md").read_text()
    (options,) = re.findall(r"`(unique=Debounce.*?)`", guide)
    search, written = App(), []

    @search.task(name="index", **eval(f"dict({options})"))
    def index(version: int) -> None:
        if version == 1 and current().attempt == 1:
            raise RetryAfter(60)
        written.append(version)

    with memory_broker() as broker:
        broker.run(search)
        for version, seconds in enumerate([1, 10, 10, 1, 600]):
            index.submit(version)
            broker.advance(seconds)
    assert written == [2, 4]
