"""Steps in ``finally`` and ``with`` wait until an error is final, and steps in ``except`` react at once."""

import asyncio
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, aclosing, closing, suppress
from contextvars import copy_context

import anyio
import pytest
import trio

from tests.unit.durable.locking_shop import ALWAYS, HOUR, Declined, Shop, fail
from tq import Fatal, Retry, Snooze, TaskFailed, current, sleep, step
from tq.testing import crash_at_each_step, memory_broker


def try_finally(shop):
    shop.lock()
    try:
        shop.collect()
    finally:
        shop.unlock()


def with_block(shop):
    with shop.locked():
        shop.collect()


def exit_stack(shop):
    with ExitStack() as stack:
        shop.lock()
        stack.callback(shop.unlock)
        shop.collect()


def translated_error(shop):
    with shop.locked():
        try:
            shop.collect()
        except ConnectionError as error:
            raise OSError("the provider is down") from error


def wrapped_without_cause(shop):
    with shop.locked():
        try:
            shop.collect()
        except ConnectionError as error:
            raise OSError(f"payment: {error}")  # noqa: B904


async def gather_returns_the_error(shop):
    async def other():
        await sleep(0.001)
        await sleep(1)

    for result in await asyncio.gather(async_with(shop), other(), return_exceptions=True):
        if isinstance(result, Exception):
            raise result


def translated_outside(shop):
    try:
        with_block(shop)
    except (ConnectionError, ExceptionGroup) as error:
        raise OSError("the provider is down") from error


def unrelated_handler(shop):
    try:
        with_block(shop)
    except Declined:
        shop.mail()


def step_in_thread(shop):
    with shop.locked(), ThreadPoolExecutor(1) as pool:
        pool.submit(copy_context().run, shop.collect).result()


def generator(shop):
    def pages():
        with shop.locked():
            yield

    with closing(pages()) as numbers:
        for _ in numbers:
            shop.collect()


async def async_generator(shop):
    async def pages():
        async with shop.alocked():
            yield

    async with aclosing(pages()) as numbers:
        async for _ in numbers:
            await shop.acollect()


async def async_with(shop):
    async with shop.alocked():
        await shop.acollect()


async def gather(shop):
    await asyncio.gather(async_with(shop), asyncio.sleep(0))


async def task_group(shop):
    async with shop.alocked(), asyncio.TaskGroup() as branches:
        branches.create_task(shop.acollect())


async def trio_nursery(shop):
    async with trio.open_nursery() as branches:
        branches.start_soon(async_with, shop)


SPELLINGS = [
    *(
        try_finally,
        with_block,
        exit_stack,
        translated_error,
        wrapped_without_cause,
        translated_outside,
        unrelated_handler,
        step_in_thread,
        generator,
    ),
    *(async_generator, async_with, gather, gather_returns_the_error, task_group, trio_nursery),
]
each_spelling = pytest.mark.parametrize("body", SPELLINGS, ids=lambda body: body.__name__)


def shop_for(body):
    return Shop("trio" if body.__name__.startswith("trio") else "asyncio")


@each_spelling
@pytest.mark.parametrize(
    ("error", "times", "state", "tries"),
    [(ConnectionError, 2, "completed", 3), (ConnectionError, ALWAYS, "dead", 4), (Fatal, 1, "dead", 1)],
)
def test_block_stays_open_until_the_error_is_final(body, error, times, state, tries):
    shop = shop_for(body)
    fail(shop, "collect", lambda: error("no"), times)
    assert shop.run(body, retry=Retry(max_attempts=4)).state == state
    assert shop.log == ["lock", *["collect"] * tries, "unlock"]


@pytest.mark.parametrize("body", [with_block, async_with], ids=["def", "async"])
def test_snooze_leaves_the_block_open(body):
    shop = Shop()
    fail(shop, "collect", lambda: Snooze(60), 2)
    assert shop.run(body).state == "completed"
    assert shop.log == ["lock", "collect", "collect", "collect", "unlock"]


def nested_group():
    return ExceptionGroup("outer", [ExceptionGroup("inner", [ConnectionError()]), KeyError()])


@pytest.mark.parametrize("body", [with_block, translated_outside, async_with, trio_nursery])
@pytest.mark.parametrize("error", [nested_group, SystemExit])
def test_block_stays_open_for_a_group_or_an_exit(body, error):
    shop = shop_for(body)
    fail(shop, "collect", error, 2)
    assert shop.run(body).state == "completed"
    assert shop.log == ["lock", "collect", "collect", "collect", "unlock"]


def test_block_stays_open_for_an_exit_outside_the_steps():
    def body(shop):
        with shop.locked():
            if current().attempt == 1:
                sys.exit(1)

    shop = Shop()
    assert (shop.run(body).state, shop.log) == ("completed", ["lock", "unlock"])


def cleanup_checks_its_result(shop):
    with suppress(Declined):
        try:
            shop.collect()
        finally:
            if not shop.unlock():
                raise OSError("still locked")


def handler_uses_the_result(shop):
    try:
        try:
            shop.collect()
        finally:
            result = shop.unlock()
    except Declined:
        result.clear()


def handler_checks_the_result(shop):
    try:
        try:
            shop.collect()
        finally:
            result = shop.unlock()
    except Declined:
        if not result:
            raise OSError("still locked") from None


def handled(shop):
    with suppress(Declined), shop.locked():
        shop.collect()
    shop.mail()


def handled_inside(shop):
    with shop.locked():
        try:
            shop.collect()
        except Declined:
            shop.mail()


def reraised(shop):
    with shop.locked():
        try:
            shop.collect()
        except Exception:
            shop.mail()
            raise


def cleanup_step_in_handler(shop):
    with shop.locked("1"):
        try:
            shop.collect()
        except Declined:
            shop.unlock("2")
            raise


def same_step_in_bare_handler(shop):
    try:
        shop.collect()
    except Declined:
        shop.mail("1")
        raise
    except BaseException:
        shop.mail("2")
        raise


def handler_sets_the_argument(shop):
    status = "1"
    try:
        shop.collect()
    except Declined:
        status = "2"
        raise
    finally:
        shop.mail(status)


async def handled_in_branch(shop):
    async def pay():
        try:
            await shop.acollect()
        except Declined:
            await shop.aunlock("2")

    @step(name="slow")
    async def wait() -> None:
        await asyncio.sleep(30)

    async with shop.alocked("1"), asyncio.TaskGroup() as branches:
        branches.create_task(wait())
        branches.create_task(pay())


@pytest.mark.parametrize(
    ("body", "state", "log"),
    [
        (handled, "completed", "lock collect unlock mail"),
        (cleanup_checks_its_result, "completed", "collect unlock"),
        (handler_uses_the_result, "completed", "collect unlock"),
        (handler_checks_the_result, "completed", "collect unlock"),
        (unrelated_handler, "completed", "lock collect unlock mail"),
        (handled_inside, "completed", "lock collect mail unlock"),
        (reraised, "dead", "lock collect mail unlock"),
        (cleanup_step_in_handler, "dead", "lock1 collect unlock2 unlock1"),
        (same_step_in_bare_handler, "dead", "collect mail1"),
        (handler_sets_the_argument, "dead", "collect mail2"),
        (handled_in_branch, "completed", "lock1 collect unlock2 unlock1"),
    ],
)
def test_declined_card_is_charged_once(body, state, log):
    shop = Shop()
    fail(shop, "collect", Declined, ALWAYS)
    assert shop.run(body).state == state
    assert " ".join(shop.log) == log


def test_arguments_of_the_cleanup_may_depend_on_the_error():
    def body(shop):
        try:
            shop.collect()
        finally:
            shop.unlock(type(sys.exception()).__name__)

    shop = Shop()
    fail(shop, "collect", ConnectionError, 1)
    assert (shop.run(body).state, shop.log) == ("completed", ["collect", "collect", "unlockNoneType"])


def test_handled_status_does_not_make_another_one_final():
    def body(shop):
        for item in "12":
            try:
                with shop.locked(item):
                    shop.collect(item)
            except Declined as error:
                if error.status != 404:
                    raise

    shop = Shop()
    for item, status in (("1", 404), ("2", 503)):
        fail(shop, f"collect{item}", Declined, 1)
        shop.failures[f"collect{item}"][0].status = status
    assert shop.run(body).state == "completed"
    assert " ".join(shop.log) == "lock1 collect1 unlock1 lock2 collect2 collect2 unlock2"


def cancels_in_handler(shop, child):
    try:
        try:
            shop.collect()
        except Declined:
            shop.mail("1")
        finally:
            shop.mail("2")
    except Exception:
        child.cancel()
        raise


def cancels_unless_paid(shop, child):
    is_paid = False
    try:
        with suppress(Declined), shop.locked():
            shop.collect()
        shop.mail()
        is_paid = True
    finally:
        if not is_paid:
            child.cancel()


def cancels_unless_unlocked(shop, child):
    with suppress(Declined):
        try:
            shop.collect()
        finally:
            if not shop.unlock():
                child.cancel()


def cancels_for_real(shop, child):
    try:
        shop.collect()
    except Declined:
        shop.mail()
        child.cancel()


async def acancels_unless_paid(shop, child):
    is_paid = False
    try:
        try:
            await shop.acollect()
        except Declined:
            await shop.amail()
        is_paid = True
    finally:
        if not is_paid:
            await child.acancel()


@pytest.mark.parametrize(
    "body", [cancels_in_handler, cancels_unless_paid, cancels_unless_unlocked, acancels_unless_paid, cancels_for_real]
)
def test_rehearsal_cancels_no_other_task(body):
    shop = Shop()
    fail(shop, "collect", Declined, ALWAYS)
    ship = shop.app.task(name="ship", delay=60)(lambda: shop.log.append("ship"))

    async def abody(shop):
        await body(shop, await ship.asubmit())

    function = abody if body is acancels_unless_paid else lambda shop: body(shop, ship.submit())
    assert shop.run(function).state == "completed"
    assert ("ship" in shop.log) == (body is not cancels_for_real)


WRITES = {
    "submit": lambda shop, ship, child: shop.app.client.submit("ship", ship.spec().payload),
    "submit_spec": lambda shop, ship, child: shop.app.client.submit_spec(ship.spec()),
    "submit_many": lambda shop, ship, child: shop.app.client.submit_many([ship.spec()]),
    "signal": lambda shop, ship, child: shop.app.client.signal(child.id, "go", b""),
    "publish": lambda shop, ship, child: shop.app.client.publish([("default", "news", b"")]),
}


@pytest.mark.parametrize("is_real", [False, True])
@pytest.mark.parametrize("write", WRITES)
def test_rehearsal_sends_no_raw_write(write, is_real):
    shop, responses = Shop(), []
    fail(shop, "collect", Declined, ALWAYS)
    ship = shop.app.task(name="ship")(lambda: None)
    later = shop.app.durable_task(name="later", delay=2 * HOUR)(lambda: None)

    def body(shop):
        child, is_paid = later.submit(), False
        try:
            with suppress(Declined), shop.locked():
                shop.collect()
            shop.mail()
            is_paid = not is_real
        finally:
            if not is_paid:
                responses.append(WRITES[write](shop, ship, child))

    status = shop.run(body)
    assert (status.state, status.error) == ("completed", None)
    assert sum(response is not None for response in responses) == is_real


@pytest.mark.parametrize(
    ("is_cleanup", "log"), [(True, "lock collect collect unlock alert"), (False, "lock collect unlock alert alert")]
)
def test_attempt_never_ends_with_a_rehearsal_that_has_omitted_a_reaction(is_cleanup, log):
    shop = Shop()
    fail(shop, "collect", ConnectionError, 1)
    alert = shop.app.task(name="alert")(lambda: shop.log.append("alert"))

    def body(shop):
        try:
            with_block(shop)
        except ConnectionError:
            if not is_cleanup:
                shop.app.client.submit_spec(alert.spec())
            raise
        finally:
            if is_cleanup:
                shop.app.client.submit_spec(alert.spec())

    shop.run(body, retry=Retry(max_attempts=2))
    assert " ".join(shop.log) == log


def test_final_error_names_the_remedies():
    shop = Shop()
    fail(shop, "collect", ConnectionError, 1)
    info = shop.run(reraised)
    assert info.state == "dead"
    assert "`finally`" in info.error[2]
    assert "completion hook" in info.error[2]


def test_loop_of_handled_errors_calls_the_function_a_few_times():
    def body(shop):
        for item in range(30):
            with suppress(Declined), shop.locked(item):
                shop.collect(item)

    shop = Shop()
    for item in range(30):
        fail(shop, f"collect{item}", Declined, ALWAYS)
    assert shop.run(body).state == "completed"
    assert set(Counter(shop.log).values()) == {1}
    assert shop.calls <= 4


def test_handler_runs_although_the_timeout_leaves_no_room_for_rehearsals():
    async def body(shop):
        await asyncio.sleep(2)
        try:
            await shop.acollect()
        except Declined:
            await shop.amail()

    shop = Shop()
    fail(shop, "collect", Declined, ALWAYS)
    assert (shop.run(body, timeout=5).state, shop.log) == ("completed", ["collect", "mail"])


def test_function_without_an_error_is_called_once():
    shop = Shop()
    assert shop.run(with_block).state == "completed"
    assert shop.calls == 1


def test_cleanup_that_fails_in_the_last_attempt_is_retried():
    def body(shop):
        with shop.locked("1"), shop.locked("2"):
            shop.collect()

    shop = Shop()
    fail(shop, "collect", ConnectionError, ALWAYS)
    fail(shop, "unlock2", ConnectionError, 1)
    assert shop.run(body, retry=Retry(max_attempts=2)).state == "dead"
    assert shop.log == ["lock1", "lock2", "collect", "collect", "unlock2", "unlock2", "unlock1"]


def fall_back(shop):
    try:
        shop.collect()
    except ConnectionError:
        shop.unlock()


def step_after_fallback(shop):
    fall_back(shop)
    shop.mail()


def step_after_cleanup(shop):
    with suppress(ConnectionError), shop.locked():
        shop.collect()
    shop.mail()


def code_after_fallback(shop):
    fall_back(shop)
    shop.check("mail")


def question_after_fallback(shop):
    fall_back(shop)
    try:
        shop.check("mail")
    except OSError as error:
        if current().will_retry(error):
            raise


async def fallback_in_branch(shop):
    async def branch():
        try:
            await shop.acollect()
        except ConnectionError:
            await shop.aunlock()

    await asyncio.gather(branch())
    await shop.amail()


@pytest.mark.parametrize(
    "body", [step_after_fallback, step_after_cleanup, code_after_fallback, question_after_fallback, fallback_in_branch]
)
def test_recovery_in_the_last_attempt_is_progress(body):
    shop = Shop()
    fail(shop, "collect", ConnectionError, ALWAYS)
    fail(shop, "mail", OSError, 2)
    assert shop.run(body, retry=Retry(max_attempts=3)).state == "completed"
    assert (shop.failures["mail"], shop.log.count("unlock")) == ([], 1)


@pytest.mark.parametrize("interruption", ["snooze", "crash"])
@pytest.mark.parametrize(("mail_failures", "state", "mails"), [(2, "completed", 3), (ALWAYS, "dead", 3)])
def test_recovery_in_the_last_attempt_survives_an_interruption(interruption, mail_failures, state, mails):
    async def body(shop):
        try:
            await shop.acollect()
        except ConnectionError:
            if shop.log.count("collect") < 3:
                raise
            await shop.aunlock()
            if "interrupted" not in shop.log:
                shop.log.append("interrupted")
                if interruption == "snooze":
                    raise Snooze(1) from None
                await asyncio.sleep(HOUR)
        shop.log.append("mail")
        shop.check("mail")

    shop = Shop()
    fail(shop, "collect", ConnectionError, ALWAYS)
    fail(shop, "mail", OSError, mail_failures)
    with memory_broker() as broker:
        task = shop.declare(body, retry=Retry(max_attempts=3))
        worker = broker.run(shop.app)
        handle = task.submit()
        broker.advance(60)
        if interruption == "crash":
            worker.kill()
            broker.worker(shop.app)
        broker.run_until_done()
        assert (handle.status().state, shop.log.count("mail"), shop.log.count("unlock")) == (state, mails, 1)


@pytest.mark.parametrize("body", [with_block, translated_outside, exit_stack, gather, task_group, trio_nursery])
def test_cleanup_in_the_last_attempt_is_not_progress(body):
    shop = shop_for(body)
    fail(shop, "collect", ConnectionError, ALWAYS)
    with memory_broker() as broker:
        task = shop.declare(body, retry=Retry(max_attempts=2, backoff_base=HOUR, jitter=0))
        broker.run(shop.app)
        handle = task.submit()
        broker.advance(HOUR + 60)
        assert (handle.status().state, shop.log[-1]) == ("dead", "unlock")


async def declined_sibling(shop):
    async def wait():
        async with shop.alocked("2"):
            await sleep(HOUR)

    async def pay():
        await sleep(1)
        await shop.acollect()

    async with shop.alocked("1"), anyio.create_task_group() as branches:
        branches.start_soon(wait)
        branches.start_soon(pay)


@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
@pytest.mark.parametrize(("error", "tries"), [(lambda: Fatal("no"), 1), (ConnectionError, 3)], ids=["fatal", "last"])
def test_cleanup_of_a_cancelled_branch_is_retried_after_a_final_error(runtime, error, tries):
    shop = Shop(runtime)
    fail(shop, "collect", error, ALWAYS)
    fail(shop, "unlock2", OSError, 2)
    assert shop.run(declined_sibling, retry=Retry(max_attempts=3)).state == "dead"
    assert shop.log == ["lock1", "lock2", *["collect"] * tries, *["unlock2"] * 3, "unlock1"]


@pytest.mark.parametrize("is_async", [False, True], ids=["def", "async"])
def test_failed_child_ends_the_block_at_once(is_async):
    shop = Shop()

    @shop.app.task(name="child", retry=Retry(max_attempts=1))
    async def child() -> None:
        shop.check("child")

    def body(shop):
        with shop.locked():
            child.task().result()

    async def abody(shop):
        async with shop.alocked():
            await child.task()

    fail(shop, "child", ConnectionError, 1)
    info = shop.run(abody if is_async else body)
    assert (info.state, info.reason, info.attempt, shop.log) == ("dead", "unmet", 1, ["lock", "unlock"])
    assert info.error[0].endswith(TaskFailed.__name__)


@pytest.mark.parametrize("wait", [lambda child: child.task().result(), lambda child: child.submit().result()])
def test_outage_of_the_cleanup_leaves_the_failure_of_a_child_permanent(wait):
    shop = Shop()

    @shop.app.task(name="child")
    def child() -> None:
        raise Fatal("sold out")

    def body(shop):
        with shop.locked():
            wait(child)

    fail(shop, "unlock", ConnectionError, 2)
    info = shop.run(body, retry=Retry(max_attempts=50, cap=1))
    assert (info.state, info.reason, shop.log) == ("dead", "permanent", ["lock", *["unlock"] * 3])


@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
@pytest.mark.parametrize(("error", "state", "tries"), [(Fatal, "dead", 1), (ConnectionError, "completed", 2)])
def test_cancelled_scope_does_not_cancel_the_cleanup(runtime, error, state, tries):
    async def body(shop):
        async def sleeper():
            async with shop.alocked("2"):
                await sleep(60)

        async with shop.alocked("1"), anyio.create_task_group() as branches:
            branches.start_soon(sleeper)
            await sleep(1)
            await shop.acollect()
        with anyio.move_on_after(1):
            async with shop.alocked("3"):
                await sleep(60)

    shop = Shop(runtime)
    fail(shop, "collect", lambda: error("no"), 1)
    assert shop.run(body).state == state
    later = ["lock3", "unlock3"] if state == "completed" else []
    assert shop.log == ["lock1", "lock2", *["collect"] * tries, "unlock2", "unlock1", *later]


# ---- Errors outside steps ----


def bug_between_steps(shop):
    with shop.locked():
        if shop.failures["bug"]:
            raise type(shop.failures["bug"][0])(f"{shop!r} has failed in call {shop.calls}")
        shop.collect()


async def bug_between_async_steps(shop):
    async with shop.alocked():
        if shop.failures["bug"]:
            raise shop.failures["bug"][0]
        await shop.acollect()


@pytest.mark.parametrize("body", [bug_between_steps, bug_between_async_steps], ids=["def", "async"])
@pytest.mark.parametrize(
    ("error", "options", "status"), [(OSError, {}, "queued"), (NameError, {"pause_on": NameError}, "paused")]
)
def test_block_stays_open_until_a_bug_is_reverted(body, error, options, status):
    shop = Shop()
    fail(shop, "bug", error, 1)
    with memory_broker() as broker:
        task = shop.declare(body, **options)
        worker = broker.run(shop.app)
        handle = task.submit()
        broker.advance(20)
        assert (handle.status().durable_status, shop.log) == (status, ["lock"])
        shop.failures.clear()
        worker.stop()
        broker.run(shop.app)
        handle.result(timeout=HOUR)
    assert shop.log == ["lock", "collect", "unlock"]


def test_step_error_that_pauses_leaves_the_block_open():
    shop = Shop()
    fail(shop, "collect", KeyError, 2)
    assert shop.run(with_block, pause_on=KeyError).state == "completed"
    assert shop.log == ["lock", "collect", "collect", "collect", "unlock"]


# ---- Retries of branches ----


@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
def test_branches_behind_a_semaphore_survive_an_error(runtime):
    async def body(shop):
        slots = (asyncio if runtime == "asyncio" else trio).Semaphore(1)

        async def limited(item):
            async with slots:
                await shop.acollect(item)

        async with asyncio.TaskGroup() if runtime == "asyncio" else trio.open_nursery() as branches:
            for item in range(4):
                branches.create_task(limited(item)) if runtime == "asyncio" else branches.start_soon(limited, item)

    shop = Shop(runtime)
    fail(shop, "collect0", ConnectionError, 1)
    assert shop.run(body).state == "completed"
    assert Counter(shop.log) == {"collect0": 2, "collect1": 1, "collect2": 1, "collect3": 1}


def test_nested_blocks_survive_a_crash_at_each_step():
    def body(shop):
        with shop.locked("1"):
            sleep(60)
            with suppress(Declined), shop.locked("2"):
                shop.collect("1")
            shop.collect("2")

    shop = Shop()
    fail(shop, "collect1", Declined, 10 * ALWAYS)
    crash_at_each_step(shop.declare(body))
    assert shop.log[-1] == "unlock1"
