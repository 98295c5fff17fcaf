"""A task that is cancelled, or ends in another way inside its blocks, runs their steps before it finishes."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, aclosing, nullcontext, suppress
from contextvars import copy_context
from functools import partial

import pytest
import trio

from tests.unit.cli.fake import run
from tests.unit.durable.locking_shop import ALWAYS, HOUR, Shop, fail
from tq import App, Fatal, InvalidState, Retry, Snooze, WaitTimeout, current, limits, sleep, step
from tq.durable.history import writer
from tq.testing import cluster, memory_broker

DAY = 24 * HOUR


@pytest.fixture
def broker():
    with memory_broker() as broker:
        yield broker


def sleeps(shop):
    with shop.locked("1"), shop.locked("2"):
        shop.collect()
        sleep(DAY)
        shop.mail()


async def asleeps(shop):
    async with shop.alocked("1"), shop.alocked("2"):
        await shop.acollect()
        await sleep(DAY)
        await shop.amail()


async def sleeps_in_task_group(shop):
    async def branch():
        async with shop.alocked("2"):
            await shop.acollect()
            await sleep(DAY)

    async with shop.alocked("1"), asyncio.TaskGroup() as branches:
        branches.create_task(branch())
        branches.create_task(asyncio.Event().wait())


async def trio_sleeps_in_nursery(shop):
    async def branch():
        async with shop.alocked("2"):
            await shop.acollect()
            await sleep(DAY)

    async with shop.alocked("1"), trio.open_nursery() as branches:
        branches.start_soon(branch)
        branches.start_soon(trio.Event().wait)


def sleeps_in_exit_stack(shop):
    with ExitStack() as stack:
        for item in "12":
            shop.lock(item)
            stack.callback(shop.unlock, item)
        shop.collect()
        sleep(DAY)


async def sleeps_in_generator(shop):
    async def pages():
        async with shop.alocked("2"):
            yield

    async with shop.alocked("1"), aclosing(pages()) as numbers:
        async for _ in numbers:
            await shop.acollect()
            await sleep(DAY)


def start(broker, body, *, shop=None, declared=None, **options):
    shop = shop or Shop("trio" if body.__name__.startswith("trio") else "asyncio")
    shop.task = shop.declare(body, **declared or {})
    shop.worker = broker.run(shop.app)
    handle = shop.task.options(**options).submit()
    broker.advance(60)
    return shop, handle


def tq(broker, *arguments):
    return run(nullcontext(broker.client), *arguments)


def one_line(text):
    return " ".join(text.split())


UNWOUND = ["lock1", "lock2", "collect", "unlock2", "unlock1"]
each_spelling = pytest.mark.parametrize(
    "body",
    [sleeps, sleeps_in_exit_stack, asleeps, sleeps_in_generator, sleeps_in_task_group, trio_sleeps_in_nursery],
    ids=lambda body: body.__name__,
)


@each_spelling
@pytest.mark.parametrize("ending", ["cancellation", "deadline"])
def test_suspended_task_leaves_its_blocks(broker, body, ending):
    shop, handle = start(broker, body, deadline=HOUR)
    assert shop.log == UNWOUND[:3]
    if ending == "cancellation":
        assert [handle.cancel(), handle.cancel(wait=60)] == ["cancelling", "cancelled"]
    broker.advance(2 * HOUR)
    info = handle.status()
    assert (info.state, info.reason) == (("dead", "deadline") if ending == "deadline" else ("cancelled", None))
    assert shop.log == UNWOUND
    assert broker.client.explain(handle.id).facts["cleanup"] == "complete"
    with pytest.raises(InvalidState, match="tq run-again"):
        broker.client.retry(handle.id)


@each_spelling
def test_cleanup_outlasts_an_outage_whatever_the_retry_policy(broker, body):
    shop, handle = start(broker, body, retry=Retry(max_attempts=1))
    fail(shop, "unlock2", ConnectionError, 6)
    assert handle.cancel(wait=DAY) == "cancelled"
    assert shop.log == [*UNWOUND[:3], *["unlock2"] * 7, "unlock1"]
    assert len(shop.ids["unlock2"]) == 1
    assert handle.status().attempts_max == 1


@pytest.mark.parametrize("body", [sleeps, asleeps], ids=["def", "async"])
def test_failed_cleanup_keeps_the_outcome_and_its_error(broker, body):
    shop = Shop()
    fail(shop, "collect", ConnectionError, ALWAYS)
    fail(shop, "unlock2", lambda: Fatal("the lock is gone"), 1)
    shop, handle = start(broker, body, shop=shop, deadline=30)
    info, explanation = handle.status(), broker.client.explain(handle.id)
    assert (info.state, info.reason, info.error[0]) == ("dead", "deadline", "ConnectionError")
    assert shop.log[-2:] == ["unlock2", "unlock1"]
    assert explanation.facts["cleanup"] == "failed"
    assert "the lock is gone" in explanation.why


def test_cleanup_whose_error_gather_discards_is_retried(broker):
    async def body(shop):
        async def branch():
            async with shop.alocked():
                await sleep(DAY)

        await asyncio.gather(branch(), return_exceptions=True)

    shop, handle = start(broker, body)
    fail(shop, "unlock", ConnectionError, 1)
    assert (handle.cancel(wait=HOUR), shop.log) == ("cancelled", ["lock", "unlock", "unlock"])


def test_step_in_a_handler_of_cancelled_error_runs(broker):
    async def body(shop):
        await shop.alock()
        try:
            await sleep(DAY)
        except asyncio.CancelledError:
            await shop.amail()
            raise

    shop, handle = start(broker, body)
    assert handle.cancel(wait=60) == "cancelled"
    assert shop.log == ["lock", "mail"]


@pytest.mark.parametrize("is_async", [False, True], ids=["def", "async"])
def test_swallowed_cancellation_starts_no_further_work(broker, is_async):
    def body(shop):
        with shop.locked():
            with suppress(BaseException):
                sleep(DAY)
            shop.collect()

    async def abody(shop):
        async with shop.alocked():
            with suppress(asyncio.CancelledError):
                await sleep(DAY)
            await shop.acollect()

    shop, handle = start(broker, abody if is_async else body)
    assert handle.cancel(wait=60) == "cancelled"
    assert shop.log == ["lock", "unlock"]


@pytest.mark.parametrize("has_step", [False, True])
def test_handler_that_swallows_the_cancellation_leaves_the_block(broker, has_step):
    async def body(shop):
        async with shop.alocked():
            try:
                await sleep(DAY)
            except asyncio.CancelledError:
                if has_step:
                    await shop.amail()
        await shop.acollect()

    shop, handle = start(broker, body)
    fail(shop, "unlock", ConnectionError, 1)
    assert (handle.cancel(wait=HOUR), shop.log) == ("cancelled", ["lock", *["mail"] * has_step, "unlock", "unlock"])


def swallows_in_a_loop(shop):
    with shop.locked():
        for item in range(3):
            with suppress(BaseException):
                shop.collect(item)
                sleep(DAY)


async def aswallows(shop):
    async with shop.alocked():
        with suppress(BaseException):
            await shop.acollect(0)
            await sleep(DAY)


async def swallows_around_gather(shop):
    async def branch():
        await shop.acollect(0)
        await sleep(DAY)

    async with shop.alocked():
        with suppress(BaseException):
            await asyncio.gather(branch())


async def trio_swallows(shop):
    await aswallows(shop)


@pytest.mark.parametrize("body", [swallows_in_a_loop, aswallows, swallows_around_gather, trio_swallows])
def test_cleanup_that_a_bare_except_hides_is_reported_as_failed(broker, body):
    shop, handle = start(broker, body)
    assert (handle.cancel(wait=60), shop.log) == ("cancelled", ["lock", "collect0"])
    explanation = broker.client.explain(handle.id)
    assert explanation.facts["cleanup"] == "failed"
    assert "swallowed its cancellation" in explanation.why


def has_more_jobs_than_threads(shop):
    def job(item):
        shop.collect(item)
        sleep(DAY)

    with shop.locked(), ThreadPoolExecutor(1) as pool:
        for future in [pool.submit(copy_context().run, job, item) for item in range(2)]:
            future.result()


async def suppresses_alongside_a_branch(shop):
    async with shop.alocked():
        branch = asyncio.create_task(sleep(DAY))
        await asyncio.sleep(0)
        await shop.acollect()
        with suppress(asyncio.CancelledError):
            await sleep(DAY)
        await shop.amail()
        await branch


@pytest.mark.parametrize("body", [has_more_jobs_than_threads, suppresses_alongside_a_branch])
def test_branch_that_continues_without_a_bare_except_does_not_fail_the_cleanup(broker, body):
    shop, handle = start(broker, body)
    shop.log.clear()
    assert (handle.cancel(wait=60), shop.log) == ("cancelled", ["unlock"])
    assert broker.client.explain(handle.id).facts["cleanup"] == "complete"


def test_handler_of_cancelled_error_does_not_continue_a_loop(broker):
    async def body(shop):
        async with shop.alocked():
            for item in range(5):
                try:
                    await sleep(DAY)
                except asyncio.CancelledError:
                    await shop.amail(item)

    shop, handle = start(broker, body)
    assert (handle.cancel(wait=60), shop.log) == ("cancelled", ["lock", "mail0", "unlock"])


async def exit_after_gather(shop):
    async with shop.alocked():
        await asyncio.gather(shop.acollect("1"), shop.acollect("2"))


def argument_depends_on_success(shop):
    item = "2"
    try:
        shop.collect()
        item = ""
    finally:
        shop.unlock(item)


def work_has_the_name_of_the_cleanup(shop):
    try:
        shop.collect()
        shop.unlock()
    finally:
        shop.unlock("2")


@pytest.mark.parametrize(
    ("body", "log"),
    [
        (exit_after_gather, "unlock"),
        (argument_depends_on_success, "unlock"),
        (work_has_the_name_of_the_cleanup, "unlock2"),
    ],
)
def test_failing_step_finishes_only_if_it_is_cleanup(broker, body, log):
    shop = Shop()
    fail(shop, "unlock", ConnectionError, ALWAYS)
    shop, handle = start(broker, body, shop=shop)
    shop.failures.clear()
    shop.log.clear()
    assert (handle.cancel(wait=60), shop.log) == ("cancelled", [log])


def releases_in_a_loop(shop):
    try:
        shop.collect()
    finally:
        for item in range(8):
            shop.unlock(item)
    shop.mail()


def has_a_long_cleanup(shop):
    try:
        shop.collect()
    finally:
        for item in range(8):
            shop.lock(item)
            shop.mail(item)
            shop.unlock(item)
    shop.collect(2)


async def areleases_in_a_loop(shop):
    try:
        await asyncio.gather(shop.acollect(1), shop.acollect(2))
    finally:
        for item in range(8):
            await shop.aunlock(item)
    await shop.amail()


@pytest.mark.parametrize(
    ("body", "log"),
    [
        (releases_in_a_loop, ["unlock6", "unlock7"]),
        (has_a_long_cleanup, ["unlock6", "lock7", "mail7", "unlock7"]),
        (areleases_in_a_loop, ["unlock6", "unlock7"]),
    ],
)
def test_cleanup_of_many_steps_finishes(broker, body, log):
    shop = Shop()
    fail(shop, "unlock6", ConnectionError, ALWAYS)
    shop, handle = start(broker, body, shop=shop)
    shop.failures.clear()
    shop.log.clear()
    assert (handle.cancel(wait=60), shop.log) == ("cancelled", log)


def test_step_that_equals_the_cleanup_of_a_distant_block_is_cancelled(broker):
    def body(shop):
        with ExitStack() as rollback:
            rollback.callback(shop.mail, 1)
            shop.lock()
            rollback.pop_all()
        for item in range(4):
            shop.collect(item)
        shop.mail(1)

    shop = Shop()
    fail(shop, "mail1", ConnectionError, ALWAYS)
    shop, handle = start(broker, body, shop=shop)
    shop.failures.clear()
    shop.log.clear()
    assert (handle.cancel(wait=60), shop.log) == ("cancelled", [])


def test_long_loop_costs_few_replays(broker):
    def body(shop):
        for item in range(100):
            shop.lock(item)
            shop.collect(item)

    shop = Shop()
    fail(shop, "collect99", ConnectionError, ALWAYS)
    shop, handle = start(broker, body, shop=shop)
    shop.calls, effects = 0, len(shop.log)
    assert (handle.cancel(wait=60), len(shop.log)) == ("cancelled", effects)
    assert shop.calls <= 8


@pytest.mark.parametrize("is_polling", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_def_function_that_makes_no_further_call_is_cancelled(broker, is_polling):
    def body(shop):
        with shop.locked():
            if shop.calls == 1:  # The test's own thread is running this function.
                broker.client.cancel(current().id)
            while not (current().cancelled if is_polling and shop.calls > 1 else current().wait_cancelled(1)):
                pass

    shop, handle = start(broker, body)
    assert (handle.cancel(wait=60), shop.log) == ("cancelled", ["lock", "unlock"])


def test_bare_except_does_not_continue_a_loop(broker):
    def body(shop):
        with shop.locked():
            for item in range(5):
                try:
                    sleep(DAY)
                except BaseException:  # noqa: BLE001
                    shop.mail(item)

    shop, handle = start(broker, body)
    assert handle.cancel(wait=60) == "cancelled"
    assert shop.log == ["lock", "mail0", "unlock"]


def test_cleanup_may_use_threads(broker):
    def body(shop):
        try:
            sleep(DAY)
        finally:
            with ThreadPoolExecutor(1) as pool:
                pool.submit(copy_context().run, shop.unlock).result()

    shop, handle = start(broker, body)
    assert (handle.cancel(wait=60), shop.log) == ("cancelled", ["unlock"])


def test_cleanup_step_in_its_own_backoff_finishes_first(broker):
    @step(name="release", retry=Retry(backoff_base=600))
    def release() -> None:
        shop.check("release")
        shop.log.append("release")

    def body(shop):
        with shop.locked():
            try:
                shop.collect()
            finally:
                release()
        shop.mail()

    shop = Shop()
    fail(shop, "release", ConnectionError, 1)
    shop, handle = start(broker, body, shop=shop)
    assert (handle.cancel(wait=HOUR), shop.log) == ("cancelled", ["lock", "collect", "release", "unlock"])


def test_bug_in_the_cleanup_does_not_delay_the_outer_block_for_hours(broker):
    def body(shop):
        with shop.locked():
            try:
                value = sleep(DAY)
            finally:
                shop.mail(value)

    shop, handle = start(broker, body)
    assert (handle.cancel(wait=600), shop.log) == ("cancelled", ["lock", "unlock"])
    assert broker.client.explain(handle.id).facts["cleanup"] == "failed"


def test_cancellation_in_a_handler_stops_it_and_leaves_the_enclosing_block(broker):
    def body(shop):
        with shop.locked():
            try:
                shop.collect()
            except ConnectionError:
                sleep(DAY)
                shop.mail()

    shop = Shop()
    fail(shop, "collect", ConnectionError, 1)
    shop, handle = start(broker, body, shop=shop)
    assert handle.cancel(wait=60) == "cancelled"
    assert shop.log == ["lock", "collect", "unlock"]


def test_block_around_a_wait_that_has_no_record_is_left(broker):
    shop = Shop()
    approval = shop.app.signal("approval", bool)

    def body(shop):
        shop.lock()
        sleep(20)
        try:
            approval.receive()
        finally:
            shop.unlock()

    shop, handle = start(broker, body, shop=shop)
    assert handle.cancel(wait=60) == "cancelled"
    assert shop.log == ["lock", "unlock"]


@pytest.mark.parametrize("branches", [1, 40])
@pytest.mark.parametrize("join", ["gather", "task group"])
def test_cleanup_that_is_being_retried_finishes_first(broker, branches, join):
    async def branch(shop, item):
        async with shop.alocked(item):
            await shop.acollect(item)
        await shop.aunlock(f"{item} again")

    async def body(shop):
        if join == "gather":
            await asyncio.gather(*[branch(shop, item) for item in range(branches)])
        async with asyncio.TaskGroup() as group:
            for item in range(branches * (join != "gather")):
                group.create_task(branch(shop, item))

    shop = Shop()
    for item in range(branches):
        fail(shop, f"unlock{item}", ConnectionError, ALWAYS)
    shop, handle = start(broker, body, shop=shop)
    shop.failures.clear()
    shop.log.clear()
    assert handle.cancel(wait=HOUR) == "cancelled"
    assert sorted(shop.log) == sorted(f"unlock{item}" for item in range(branches))
    assert {len(ids) for ids in shop.ids.values()} == {1}


async def slow_replay(shop):
    await asyncio.sleep(1)  # The first rehearsal is still here when the task ends.
    async with shop.alocked("1"), shop.alocked("2"):
        await shop.acollect()


async def slow_exit(shop):
    try:
        async with shop.alocked("2"):
            await shop.acollect()
    finally:
        if not shop.log.count("exit"):
            shop.log.append("exit")
            await asyncio.sleep(DAY)


async def slow_replay_of_gather(shop):
    await asyncio.sleep(1)
    async with shop.alocked("1"):
        try:
            await shop.acollect()
        finally:
            await asyncio.gather(shop.aunlock("2"))


@pytest.mark.parametrize("ending", ["cancellation", "deadline", "crash"])
@pytest.mark.parametrize(
    ("body", "failing", "error", "log"),
    [
        (slow_replay, "unlock2", ConnectionError, "unlock2 unlock2 unlock2 unlock1"),
        (slow_replay, "unlock2", SystemExit, "unlock2 unlock2 unlock2 unlock1"),
        (slow_replay, "collect", ConnectionError, "unlock2 unlock1"),
        (slow_replay, "collect", lambda: Snooze(DAY), "unlock2 unlock1"),
        (slow_replay_of_gather, "unlock2", ConnectionError, "unlock2 unlock2 unlock2 unlock1"),
        (slow_exit, "unlock2", ConnectionError, "unlock2 unlock2 unlock2"),
    ],
)
def test_ending_that_interrupts_a_failing_attempt_loses_no_cleanup(broker, ending, body, failing, error, log):
    shop = Shop()
    fail(shop, failing, error, 3)
    task = shop.declare(body)
    worker = broker.run(shop.app)
    handle = task.options(deadline=1.75 if ending == "deadline" else None).submit()
    broker.advance(1.5)
    assert (handle.status().state, len(shop.failures[failing])) == ("running", 2)
    count = len(shop.log)
    if ending == "crash":
        worker.kill()
        broker.worker(shop.app)
    if ending != "deadline":
        handle.cancel()
    broker.run_until_done()
    assert " ".join(shop.log[count:]) == log
    assert broker.client.explain(handle.id).facts["cleanup"] == "complete"
    assert {len(ids) for ids in shop.ids.values()} == {1}


def test_cleanup_that_wakes_late_after_storing_its_start_is_not_cancelled(broker, monkeypatch):
    async def body(shop):
        async with shop.alocked("1"), shop.alocked("2"):
            await shop.acollect()

    def create_late_event():
        loop = asyncio.get_running_loop()
        return asyncio.Event(), partial(loop.call_soon_threadsafe, loop.call_later, 1)

    shop = Shop()
    fail(shop, "unlock2", ConnectionError, ALWAYS)
    shop, handle = start(broker, body, shop=shop)
    shop.failures.clear()
    monkeypatch.setattr(writer, "create_loop_event", create_late_event)
    assert (handle.cancel(wait=60), shop.log[-2:]) == ("cancelled", ["unlock2", "unlock1"])


def test_final_error_in_gather_lets_the_other_branch_clean_up(broker):
    async def sleeper(shop):
        async with shop.alocked():
            await sleep(DAY)

    async def body(shop):
        async def failing():
            await sleep(10)
            await shop.acollect()

        await asyncio.gather(sleeper(shop), failing())

    shop = Shop()
    fail(shop, "collect", lambda: Fatal("no"), 1)
    shop, handle = start(broker, body, shop=shop)
    assert (handle.status().reason, shop.log) == ("permanent", ["lock", "collect", "unlock"])
    assert broker.client.explain(handle.id).facts["cleanup"] == "complete"


def test_children_stop_first_and_compensations_run_last(broker):
    shop = Shop()

    @shop.app.task(name="note")
    async def note(text: str) -> None:
        shop.log.append(text)

    @shop.app.durable_task(name="child")
    async def child() -> None:
        async with shop.alocked("child"):
            await sleep(DAY)

    @step(name="pay", undo=note)
    async def pay(text: str) -> None: ...

    async def body(shop):
        await pay("refund")
        try:
            await child.task()
        finally:
            await sleep(600)
            await note.task("finally")

    shop, handle = start(broker, body, shop=shop, order_key="k", unique="k")
    handle.cancel()
    broker.advance(60)
    successor = note.options(order_key="k").submit("next")
    assert shop.task.options(unique="k").submit().id != handle.id
    broker.advance(60)
    assert successor.status().started_at is None
    broker.advance(600)
    assert shop.log[:4] == ["lockchild", "unlockchild", "finally", "refund"]
    assert sorted(shop.log[4:]) == ["lockchild", "next"]


@pytest.mark.parametrize("stop_s", [10, DAY])
def test_cut_off_attempt_is_unwound_when_it_has_stopped_or_one_lease_later(broker, stop_s):
    @step(name="slow")
    async def hang() -> None:
        try:
            await asyncio.sleep(DAY)
        finally:
            await asyncio.sleep(stop_s)

    async def body(shop):
        async with shop.alocked():
            await hang()

    shop, handle = start(broker, body)
    handle.cancel(grace=0)
    broker.advance(min(stop_s, limits.LEASE_MS_DEFAULT / 1000) - 1)
    assert (handle.status().cancelling, handle.status().ended_at, shop.log) == (True, None, ["lock"])
    broker.advance(2)
    assert (handle.status().state, shop.log) == ("cancelled", ["lock", "unlock"])


def test_task_whose_replay_keeps_timing_out_releases_its_keys(broker):
    async def body(shop):
        async with shop.alocked():
            await shop.acollect()
            await asyncio.sleep(DAY)

    async def slow_replay(shop):
        if shop.log:
            await asyncio.sleep(DAY)
        await body(shop)

    _shop, handle = start(broker, slow_replay, timeout=5, retry=Retry(max_attempts=1))
    broker.advance(300)
    assert (handle.status().state, broker.client.explain(handle.id).facts["cleanup"]) == ("dead", "failed")


# ---- Tasks without open blocks ----


def has_no_open_block(shop):
    with shop.locked():
        shop.collect()
    sleep(600)
    shop.mail()


async def ahas_no_open_block(shop):
    async with shop.alocked():
        await shop.acollect()
    await sleep(600)
    await shop.amail()


@pytest.mark.parametrize("is_woken", [False, True], ids=["suspended", "pending"])
def test_def_task_without_an_open_block_is_cancelled_without_a_worker(broker, is_woken):
    shop, handle = start(broker, has_no_open_block)
    shop.worker.stop()
    broker.advance(HOUR * is_woken)
    assert handle.cancel(wait=1) == "cancelled"


def test_final_failure_is_not_replayed(broker):
    shop = Shop()
    fail(shop, "collect", lambda: Fatal("no"), 1)
    shop, handle = start(broker, asleeps, shop=shop)
    assert [attempt.outcome for attempt in handle.status().history] == ["failed"]


@pytest.mark.parametrize("body", [has_no_open_block, ahas_no_open_block], ids=["def", "async"])
def test_task_that_had_nothing_to_clean_up_can_be_retried(broker, body):
    shop, handle = start(broker, body)
    assert handle.cancel(wait=60) == "cancelled"
    broker.client.retry(handle.id)
    handle.result(timeout=HOUR)
    assert shop.log == ["lock", "collect", "unlock", "mail"]


@pytest.mark.parametrize("from_step", [None, "collect", "unlock"])
def test_rerun_does_not_inherit_the_cancellation(broker, from_step):
    shop, handle = start(broker, sleeps)
    handle.cancel(wait=60)
    shop.log.clear()
    keys = {each.name: each.key for each in broker.client.steps(handle.id).steps}
    rerun = broker.client.run_again(handle.id, keys.get(from_step))
    assert broker.client.wait(rerun.id, 2 * DAY).state == "completed"
    assert shop.log[-3:] == ["mail", "unlock2", "unlock1"]


# ---- Cleanups that cannot run ----


def lose_worker(broker, shop):
    shop.worker.stop()


def lose_type(broker, shop):
    shop.worker.stop()
    other = App()
    other.task(name="other")(lambda: None)
    broker.run(other)


def change_code(broker, shop):
    shop.worker.stop()
    changed = Shop()
    changed.declare(has_no_open_block)
    broker.run(changed.app)


def break_cleanup(broker, shop):
    fail(shop, "unlock2", ConnectionError, ALWAYS)


@pytest.mark.roles(app="operator", reason="reads the diagnostics")
@pytest.mark.parametrize(
    ("obstacle", "cause"),
    [(lose_worker, "no worker"), (lose_type, "no worker"), (change_code, "paused"), (break_cleanup, "has failed")],
)
def test_stuck_cleanup_says_why_and_can_be_skipped(broker, obstacle, cause):
    shop, handle = start(broker, sleeps)
    obstacle(broker, shop)
    with pytest.raises(WaitTimeout) as timeout:
        handle.cancel(wait=60)
    reports = [str(timeout.value), tq(broker, "explain", handle.id).stdout, tq(broker, "doctor").stdout]
    reports.append(tq(broker, "cancel", handle.id, "--wait", "1s").stderr)
    for report in map(one_line, reports):
        assert cause in report
        assert f"tq cancel --skip-cleanup {handle.id}" in report
    assert tq(broker, "cancel", "--skip-cleanup", handle.id, "--wait", "5s").exit_code == 0
    assert handle.status().state == "cancelled"
    assert "unlock1" not in shop.log
    assert "skipped" in broker.client.explain(handle.id).why


@pytest.mark.roles(app="operator", reason="runs the CLI")
def test_cleanup_can_be_skipped_in_advance(broker):
    shop, handle = start(broker, asleeps)
    assert tq(broker, "cancel", "--skip-cleanup", "--queue", "default").exit_code == 2
    assert tq(broker, "cancel", "--skip-cleanup", handle.id, "--wait", "5s").exit_code == 0
    broker.client.retry(handle.id)
    broker.advance(60)
    assert shop.log == UNWOUND[:3]
    assert handle.cancel(wait=60) == "cancelled"
    assert shop.log == UNWOUND


@pytest.mark.parametrize("is_paused_first", [False, True])
def test_fallback_worker_runs_the_cleanup(broker, is_paused_first):
    shop, handle = start(broker, sleeps)
    change_code(broker, shop)
    broker.advance(DAY * is_paused_first)
    handle.cancel()
    broker.advance(60)
    assert handle.status().durable_status == "paused"
    broker.run(shop.app, fallback=True)
    assert handle.cancel(wait=60) == "cancelled"
    assert shop.log == UNWOUND


def test_reservation_is_released_once_through_kills_and_leader_changes():
    with cluster(seed=1) as nodes:
        shop = Shop()
        task = shop.declare(asleeps)
        nodes.use(shop.app)
        worker = nodes.worker(shop.app)
        handle = task.submit()
        nodes.advance(60)
        fail(shop, "unlock1", ConnectionError, 2)
        handle.cancel()
        for _ in range(3):
            nodes.advance(3)
            worker.kill()
            former = nodes.kill(nodes.elect())
            nodes.elect()
            nodes.restart(former)
            worker = nodes.worker(shop.app)
        assert handle.cancel(wait=HOUR) == "cancelled"
    assert shop.log == [*UNWOUND, "unlock1", "unlock1"]
