"""Replay after deploys, races, timeouts and failures, under ``@app.task`` and ``@app.durable_task``."""

import asyncio
import dataclasses
import functools
import math
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from typing import Any

import anyio
import attrs
import pydantic
import pytest
import structlog
import trio

from tests.unit.app.steps_rig import Loop
from tests.unit.durable import virtual_time
from tests.unit.durable.deployment import (
    Deployment,
    audit,
    both_decorators,
    concurrently,
    effects,
    flaky,
    reference,
    sell,
    slow_at_first,
    work,
)
from tq import App, Fatal, Retry, patched, sleep, step
from tq.errors import InvalidRequest, InvalidState
from tq.model import cbor
from tq.model.divergence import Action, Cause
from tq.model.enums import COMPLETE, FAIL, PAUSE, WAIT
from tq.model.step_record import Kind
from tq.testing import memory_broker
from tq.util.event_loop import current_loop_library

ticks = count()
both_loops = pytest.mark.parametrize("loop", ["trio", "asyncio"])


@pytest.fixture(autouse=True)
def _no_effects() -> None:
    effects.clear()


# ---- Order -------------------------------------------------------------------------------------------


@both_loops
@both_decorators
def test_replay_delivers_outcomes_in_recorded_order(loop: Loop, is_durable: bool) -> None:
    async def race() -> list[str]:
        order: list[str] = []

        async def quote(name: str, seconds: float) -> None:
            order.append(await work(name, seconds))

        await concurrently(lambda: quote("slow", 3), lambda: quote("fast", 1), lambda: quote("medium", 2))
        return order

    task = Deployment(loop, is_durable=is_durable)
    assert task.completes(race) == task.completes(race) == effects == ["fast", "medium", "slow"]


@both_loops
def test_plain_task_replays_a_timeout_that_a_branch_handled_before_the_first_step(loop: Loop) -> None:
    async def order() -> str:
        quotes = ["none"]

        async def ask() -> None:
            with anyio.move_on_after(1):
                quotes.append(await slow_at_first())

        await concurrently(ask)
        return await work(f"buy {quotes[-1]}")

    task = Deployment(loop, is_durable=False)
    assert task.completes(order) == task.completes(order) == "buy none"
    assert effects == ["buy none"]


def test_plain_task_replays_a_timeout_that_it_handled_before_starting_its_first_branches() -> None:
    async def ask() -> str:
        return await slow_at_first()

    async def order() -> None:
        async def buy(quote: str) -> None:
            await work(f"buy {quote}")

        try:
            quote = await asyncio.wait_for(ask(), 1)
        except TimeoutError:
            quote = "none"
        await asyncio.gather(buy(quote))

    task = Deployment("asyncio", is_durable=False)
    task.completes(order)
    task.completes(order)
    assert effects == ["buy none"]


@both_loops
def test_function_runs_until_it_blocks_between_deliveries(loop: Loop) -> None:
    async def race() -> list[str]:
        order: list[str] = []

        async def quote(name: str, seconds: float, turns: int) -> None:
            await work(name, seconds)
            for _ in range(turns):
                await anyio.lowlevel.checkpoint()
            order.append(name)

        await concurrently(lambda: quote("second", 2, 0), lambda: quote("first", 1, 30))
        return order

    task = Deployment(loop)
    assert task.completes(race) == task.completes(race) == ["first", "second"]


@both_loops
@both_decorators
def test_order_yields_to_reordered_steps(loop: Loop, is_durable: bool) -> None:
    async def steps(names: str) -> None:
        for name in names:
            await work(name)

    task = Deployment(loop, is_durable=is_durable)
    task.completes(functools.partial(steps, "abc"))
    task.completes(functools.partial(steps, "cbad"))
    assert effects == list("abcd")
    assert round(task.duration_s) == (5 if is_durable else 0)


def test_slow_code_between_steps_does_not_diverge() -> None:
    async def slow() -> None:
        await work("a")
        await trio.sleep(600)
        await work("b")

    task = Deployment()
    task.completes(slow)
    task.completes(slow)
    assert effects == ["a", "b"]


# ---- Cancellation ------------------------------------------------------------------------------------


async def with_asyncio_timeout(seconds: float, function: Callable[[], Awaitable[object]]) -> None:
    async with asyncio.timeout(seconds):
        await asyncio.gather(function())


async def with_wait_for(seconds: float, function: Callable[[], Awaitable[object]]) -> None:
    await asyncio.wait_for(function(), seconds)


async def with_scope(seconds: float, function: Callable[[], Awaitable[object]]) -> None:
    with anyio.fail_after(seconds):
        await concurrently(function)


TIMEOUTS = [
    ("asyncio", with_asyncio_timeout),
    ("asyncio", with_wait_for),
    ("asyncio", with_scope),
    ("trio", with_scope),
]


@both_decorators
@pytest.mark.parametrize(("loop", "with_timeout"), TIMEOUTS)
def test_replay_expires_a_recorded_timeout_immediately(loop: Loop, with_timeout: Any, is_durable: bool) -> None:
    async def check() -> str:
        try:
            await with_timeout(300, lambda: work("probe", 600))
        except TimeoutError:
            return await work("report")
        return "answered"

    task = Deployment(loop, is_durable=is_durable)
    assert task.completes(check) == task.completes(check) == "report"
    assert task.duration_s < 1
    assert effects == ["report"]


def test_replay_expires_the_timeout_that_had_expired() -> None:
    async def check() -> list[bool]:
        with trio.move_on_after(10) as outer:
            await work("a", 8)
            with trio.move_on_after(5) as inner:
                await work("b", 60)
        await work("c")
        return [outer.cancelled_caught, inner.cancelled_caught]

    task = Deployment()
    assert task.completes(check) == task.completes(check) == [True, False]


@both_loops
def test_cancelled_step_runs_if_its_timeout_was_removed(loop: Loop) -> None:
    async def check(seconds: float) -> None:
        with anyio.move_on_after(seconds):
            await work("probe", 600)

    task = Deployment(loop)
    task.completes(functools.partial(check, 300))
    task.completes(functools.partial(check, math.inf))
    assert effects == ["probe"]
    assert round(task.duration_s) == 600


def test_loop_that_hides_its_state_still_orders_and_cancels(monkeypatch: pytest.MonkeyPatch) -> None:
    uvloop = pytest.importorskip("uvloop")

    async def check() -> list[str]:
        order: list[str] = []

        async def quote(name: str, turns: int) -> None:
            order.append(await step(name="turns")(take_turns)(name, turns))

        await asyncio.gather(quote("slow", 50), quote("fast", 1))
        with suppress(TimeoutError):
            await asyncio.wait_for(work("probe", 600), 0.01)
        return [*order, await work("report")]

    async def take_turns(name: str, turns: int) -> str:
        for _ in range(turns):
            await asyncio.sleep(0)
        return name

    monkeypatch.setattr(virtual_time, "_VirtualLoop", uvloop.new_event_loop)
    task = Deployment("asyncio")
    assert task.completes(check) == task.completes(check) == ["fast", "slow", "report"]
    assert effects == ["report"]


# ---- Deploys -----------------------------------------------------------------------------------------


def order_class(library: str, *, is_new: bool) -> Any:
    """Return an order class that has another optional field after the deploy."""
    if library == "pydantic":
        fields: Any = {"id": (str, ...), "note": (str, "")} | ({"coupon": (str | None, None)} if is_new else {})
        return pydantic.create_model("Order", **fields)
    if library == "attrs":
        coupons: dict[str, Any] = {"coupons": attrs.field(type=list[str], factory=list)} if is_new else {}
        return attrs.make_class("Order", {"id": attrs.field(type=str), **coupons})
    return dataclasses.make_dataclass("Order", [("id", str), *([("coupon", int, 0)] if is_new else [])])


@both_decorators
@pytest.mark.parametrize("library", ["dataclasses", "attrs", "pydantic"])
def test_step_survives_a_new_optional_field(library: str, is_durable: bool) -> None:
    def version(*, is_new: bool) -> Callable[[], None]:
        cls = order_class(library, is_new=is_new)

        def charge(orders):  # type: ignore[no-untyped-def]
            effects.append("charge")

        charge.__annotations__ = {"orders": dict[str, list[cls]]}  # type: ignore[valid-type]
        return lambda: step(name="charge")(charge)({"open": [cls(id="order-1")]})

    task = Deployment(is_durable=is_durable)
    for is_new in (False, True, False):
        task.completes(version(is_new=is_new))
    assert effects == ["charge"]


@both_decorators
def test_named_step_survives_a_renamed_function(is_durable: bool) -> None:
    @step(name="work")
    async def renamed(name: str) -> str:
        raise AssertionError("the step ran again")

    async def new() -> str:
        return await renamed("reserve") + await renamed("charge")

    task = Deployment(is_durable=is_durable)
    task.completes(sell)
    assert task.completes(new) == "reservecharge"


@both_decorators
def test_stored_result_that_no_longer_fits_names_its_step(is_durable: bool) -> None:
    @step(name="work")
    async def retyped(name: str) -> int:
        raise AssertionError("the step ran again")

    async def new() -> int:
        return await retyped("reserve") + await retyped("charge")

    task = Deployment(is_durable=is_durable)
    task.completes(sell)
    assert "work" in task.pauses(new).describe()
    assert task.completes(sell) == "charge"


async def inserted() -> str:
    await work("reserve")
    await audit("order")
    return await work("charge")


async def removed() -> str:
    return await work("charge")


async def stamped() -> str:
    await work("reserve")
    return await work("charge", at=1 + next(ticks))


async def returns_early() -> str:
    return await work("reserve")


async def raises_early() -> str:
    raise KeyError(await work("reserve"))


@both_loops
@pytest.mark.parametrize(
    ("code", "position", "held", "cause"),
    [
        (inserted, 5, ["audit"], Cause.BLOCKED),
        (stamped, 5, ["work"], Cause.BLOCKED),
        (removed, 3, [], Cause.RETURNED),
        (returns_early, 5, [], Cause.RETURNED),
        (raises_early, 5, [], Cause.RAISED),
    ],
)
def test_changed_code_pauses_until_it_is_rolled_back(
    loop: Loop, code: Any, position: int, held: list[str], cause: Cause
) -> None:
    task = Deployment(loop)
    task.completes(sell)
    assert task.pauses(code)[:4] == (position, "work", held, cause)
    assert task.completes(sell) == "charge"
    assert effects == ["reserve", "charge"]


def test_sync_task_pauses_instead_of_repeating_a_step() -> None:
    def charge() -> None:
        step(name="charge")(effects.append)(next(ticks))

    task = Deployment()
    task.completes(charge)
    assert task.pauses(charge).held == ["charge"]
    assert len(effects) == 1


def test_divergence_timer_doubles_with_each_try() -> None:
    task = Deployment()
    task.completes(sell)
    for task.tries, seconds in enumerate([10, 20, 40]):
        task.pauses(inserted)
        assert round(task.duration_s) == seconds


@both_loops
@pytest.mark.parametrize(
    ("code", "action", "new_effects"),
    [(stamped, Action.USE_RECORDED, []), (inserted, Action.RUN_NEW, ["audit"]), (removed, Action.SKIP, [])],
)
def test_resolution_applies_to_all_later_runs(loop: Loop, code: Any, action: Action, new_effects: list[str]) -> None:
    task = Deployment(loop)
    task.completes(sell)
    task.resolve(action, task.pauses(code))
    for _ in range(2):
        assert task.completes(code) == "charge"
        assert task.duration_s < 1
    assert effects == ["reserve", "charge", *new_effects]


def test_run_as_new_releases_one_call_only() -> None:
    async def new() -> None:
        await audit(str(next(ticks)))
        await sell()

    task = Deployment()
    task.completes(sell)
    task.resolve(Action.RUN_NEW, task.pauses(new))
    task.completes(new)
    assert task.pauses(new).recorded == "audit"
    assert effects.count("audit") == 1


def test_step_without_arguments_survives_a_changed_predecessor() -> None:
    async def pay(*, is_reserved: bool) -> str:
        if is_reserved:
            await work("reserve")
        return await work(await reference())

    task = Deployment()
    first = task.completes(functools.partial(pay, is_reserved=True))
    new = functools.partial(pay, is_reserved=False)
    task.resolve(Action.SKIP, task.pauses(new))
    assert task.completes(new) == first
    assert effects == ["reserve", "reference", first]


@both_decorators
def test_history_keeps_the_rules_under_which_it_began(is_durable: bool) -> None:
    task = Deployment(is_durable=is_durable)
    task.completes(sell)
    task.is_durable = not is_durable
    assert task.deploy(inserted)[0] == (PAUSE if is_durable else COMPLETE)


def test_plain_history_is_readable_by_the_previous_release() -> None:
    """That release knows the kinds up to ``PASSED``, and reads this many fields of each."""
    field_counts = {Kind.RESULT: 6, Kind.ERROR: 6, Kind.SLEEP: 6, Kind.CUT: 4, Kind.PASSED: 5}

    async def everything() -> None:
        patched("new")
        await sleep(0)
        with trio.move_on_after(1):
            await work("slow", 2)
        await work("charge", at=next(ticks))

    task = Deployment(is_durable=False)
    task.completes(everything)
    task.completes(everything)
    for _time_ms, row in task.rows:
        fields = cbor.loads(row)
        assert not any(isinstance(field, dict) for field in fields[: field_counts[fields[0]]])


@pytest.mark.parametrize("is_durable", [True, False], ids=["durable", "plain"])
def test_sleep_keeps_its_deadline_when_it_is_shortened(is_durable: bool) -> None:
    async def remind(seconds: float) -> None:
        await work("welcome")
        await sleep(seconds)

    task = Deployment(is_durable=is_durable)
    first = task.deploy(functools.partial(remind, 100))
    task.now += 50_000
    assert first[0] == WAIT
    assert task.deploy(functools.partial(remind, 70))[1][1] == first[1][1]


# ---- Patches -----------------------------------------------------------------------------------------


async def with_patch() -> list[bool]:
    answers = [patched("audit")]
    if answers[0]:
        await audit("order")
    await sell()
    return [*answers, patched("audit")]


@both_decorators
def test_patch_is_false_for_a_task_that_has_passed_it(is_durable: bool) -> None:
    task = Deployment(is_durable=is_durable)
    task.completes(sell)
    assert task.completes(with_patch) == task.completes(with_patch) == [False, False]


@both_decorators
def test_patch_is_true_for_a_new_task(is_durable: bool) -> None:
    task = Deployment(is_durable=is_durable)
    assert task.completes(with_patch) == task.completes(with_patch) == [True, True]
    assert effects == ["audit", "reserve", "charge"]


def test_code_without_an_adopted_patch_pauses() -> None:
    task = Deployment()
    task.completes(with_patch)
    assert task.pauses(sell).recorded == "patched(audit)"


def test_patch_is_rejected_inside_a_step() -> None:
    def call() -> None:
        with pytest.raises(InvalidState):
            step(patched)("audit")

    Deployment().completes(call)
    assert patched("outside a worker")


# ---- Retries -----------------------------------------------------------------------------------------


async def fan_out(at: int = 0) -> None:
    """Fail in one branch, whose semaphore the other branch then takes."""
    semaphore, errors = anyio.Semaphore(1), []

    async def first() -> None:
        async with semaphore:
            try:
                await flaky("a", 1)
            except ConnectionError as error:
                errors.append(error)

    async def second() -> None:
        async with semaphore:
            await work("b", at=at)

    await concurrently(first, second)
    if errors:
        raise errors[0]


@both_loops
def test_retry_reuses_the_outcomes_after_the_error(loop: Loop) -> None:
    task = Deployment(loop)
    task.fails(fan_out)
    task.completes(fan_out)
    task.completes(fan_out)
    assert effects == ["a", "b", "a"]
    assert task.duration_s < 1


@both_loops
def test_retry_checks_the_failed_attempt_before_it_starts_anything(loop: Loop) -> None:
    task = Deployment(loop)
    task.fails(fan_out)
    changed = functools.partial(fan_out, 1)
    divergence = task.pauses(changed)
    assert effects == ["a", "b"]
    task.resolve(Action.USE_RECORDED, divergence)
    task.completes(changed)
    assert effects == ["a", "b", "a"]


def test_retry_pauses_if_a_parallel_branch_changes_a_finished_call() -> None:
    async def total() -> None:
        results: list[Any] = []

        async def first() -> None:
            results.extend(await asyncio.gather(flaky("a", 1), return_exceptions=True))

        async def second() -> None:
            await work("wait", 2)
            await work("charge", at=len(effects) // 3)

        await asyncio.gather(first(), second())
        if isinstance(results[0], Exception):
            raise results[0]

    task = Deployment("asyncio")
    task.fails(total)
    assert task.pauses(total).held == ["work"]
    assert effects.count("charge") == 1


def test_retry_of_a_thread_pool_replays_the_steps_after_the_error() -> None:
    last_has_started = threading.Event()

    def call(number: int) -> None:
        effects.append(number)
        if number == 29:
            last_has_started.set()
        if effects.count(0) == 1 and number == 0:
            assert last_has_started.wait(60)
            raise ConnectionError

    def each() -> None:
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(step(name="call")(call), range(30)))

    task = Deployment()
    task.fails(each)
    task.completes(each)
    assert sorted(effects) == [0, *range(30)]


@both_decorators
def test_handled_error_is_final(is_durable: bool) -> None:
    async def charge() -> None:
        try:
            await flaky("charge")
        except Exception:
            await work("release")
            raise

    task = Deployment(is_durable=is_durable)
    assert task.fails(charge) == task.fails(charge) == task.fails(charge)
    assert effects == ["charge", "release"]


# ---- Errors ------------------------------------------------------------------------------------------


class Rejected(Exception):
    __slots__ = ("status",)

    def __init__(self, status: int) -> None:
        self.status = status
        self.response = ThreadPoolExecutor()


@step
def reject() -> None:
    raise Rejected(402)


@both_decorators
def test_replayed_error_reports_attributes_that_were_not_stored(is_durable: bool) -> None:
    def handle() -> list[Any]:
        try:
            reject()
        except Rejected as error:
            step(time.time)()
            try:
                return [error.status, callable(error.response.submit)]
            except AttributeError as missing:
                return [error.status, "Rejected.response" in str(missing) and "reported"]
        raise AssertionError

    task = Deployment(is_durable=is_durable)
    assert task.completes(handle) == [402, "reported"]
    assert task.completes(handle) == [402, "reported"]


def test_retry_policy_sees_the_original_error() -> None:
    task = Deployment()
    task.give_up_on = lambda error: isinstance(error.response, ThreadPoolExecutor)
    kind, body = task.deploy(lambda: reject())
    assert (kind, body[1]) == (FAIL, True)


def test_local_error_class_is_restored() -> None:
    class Declined(Exception):
        pass

    def decline() -> None:
        raise Declined

    def handle() -> None:
        with pytest.raises(Declined):
            step(name="decline")(decline)()

    Deployment().completes(handle)


# ---- Functions that can be steps ---------------------------------------------------------------------


class Account:
    def close(self) -> None:
        effects.append("close")


@both_decorators
def test_method_without_arguments_needs_a_key_on_a_second_object(is_durable: bool) -> None:
    def close_all() -> None:
        for account in (Account(), Account(), Account()):
            step(account.close)()

    with structlog.testing.capture_logs() as logs:
        kind, _body = Deployment(is_durable=is_durable).deploy(close_all)
    assert (kind, len(effects), len(logs)) == ((FAIL, 1, 0) if is_durable else (COMPLETE, 3, 1))


def test_builtin_functions_are_steps() -> None:
    def call() -> list[Any]:
        return [step(time.time)(), step(time.monotonic_ns)(), step(max)(1, 2), step("a-b".split)("-")]

    task = Deployment()
    assert task.completes(call) == task.completes(call)


def with_connection(function: Callable[..., Any]) -> Any:
    """Decorate a function with a ``def`` wrapper that supplies its first argument."""

    @functools.wraps(function)
    def wrapper(*args: Any) -> Any:
        return function("connection", *args)

    return wrapper


@step
@with_connection
async def query(connection: str, table: str) -> str:
    effects.append(current_loop_library())
    return f"{connection} {table}"


def test_decorated_coroutine_function_is_a_step() -> None:
    async def call() -> Any:
        return await query("orders")

    task = Deployment()
    assert task.completes(call) == task.completes(call) == "connection orders"
    assert effects == ["trio"]


@pytest.mark.parametrize("name", ["", 5, "a\nb"])
def test_invalid_step_name_is_rejected(name: Any) -> None:
    with pytest.raises(InvalidRequest):
        step(name=name)(time.time)


# ---- What operators see ------------------------------------------------------------------------------


@step
async def ship() -> None:
    raise Fatal("no courier")


@pytest.mark.usefixtures("unchecked_histories")
@both_decorators
def test_history_lists_the_step_that_failed_the_task(is_durable: bool) -> None:
    app = App(runtime="trio")

    async def order() -> None:
        await work("charge")
        await ship()

    task = (app.durable_task if is_durable else app.task)(name="order")(order)
    with memory_broker() as broker:
        broker.run(app)
        handle = task.submit()
        broker.advance(60)
        steps = app.client.steps(handle.id).steps
    assert [(step.name, step.outcome) for step in steps] == [("work", "completed"), ("ship", "failed")]
    assert steps[1].error is not None
    assert steps[1].error[1] == "no courier"


@pytest.mark.usefixtures("unchecked_histories")
def test_explain_reports_a_repeated_step_and_a_replayed_error() -> None:
    app = App(runtime="trio")

    @app.task(name="repeats")
    async def repeats() -> None:
        await stamped()
        await flaky("mail")

    @app.durable_task(name="handles", retry=Retry(max_attempts=2))
    async def handles() -> None:
        try:
            await flaky("charge")
        except Exception:
            await audit("order")
            raise

    with memory_broker() as broker:
        broker.run(app)
        handling = handles.submit()
        broker.advance(3_600)
        repeating = repeats.submit()
        broker.advance(3_600)
        assert app.client.explain(repeating.id).facts["repeated_steps"] == ["work"]
        assert app.client.explain(handling.id).facts["is_error_replayed"]
