"""A mistake pauses its task before it has an effect, and a bug or an expired wait compensates only when it should."""

import asyncio
import csv
import gc
import io
from collections import defaultdict, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from functools import cached_property
from itertools import islice
from threading import Lock
from typing import Any, NamedTuple

import anyio
import attrs
import pydantic
import pytest

from tests.unit.durable.deployment import Deployment
from tq import App, Conflict, Retry, WaitTimeout, now, resource, sleep, step
from tq.durable.operations.step_arguments import StepArguments
from tq.model import step_record
from tq.model.divergence import Action, Cause
from tq.testing import memory_broker

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")


class Shop:
    """An app whose task ``sell`` charges with a compensation, and then awaits ``body(shop)``."""

    def __init__(self, body, effects=None, **options):
        self.app = app = App(runtime="asyncio")
        self.effects = effects = [] if effects is None else effects
        self.shipped = app.signal("shipped", str)
        self.approval = app.promise("approval", bool)
        self.mail = app.task(name="mail")(lambda: effects.append("mail"))
        refund = app.task(name="refund")(lambda: effects.append("refund"))

        async def do(name: str = "charge") -> None:
            effects.append(name)

        self.amail = app.task(name="amail")(do)
        self.do, charge = step(name="do")(do), step(name="charge", undo=refund)(do)

        @app.durable_task(name="sell", **options)
        async def sell() -> None:
            await charge()
            await body(self)

        self.sell = sell

    def run(self, broker, seconds=600):
        self.worker = broker.run(self.app)
        self.handle = self.sell.submit()
        broker.advance(seconds)
        return self.handle.status()


# ---- Calls -------------------------------------------------------------------------------------------


async def direct_call(shop):
    shop.mail()


async def direct_async_call(shop):
    await shop.amail("mail")


async def discarded_step(shop):
    shop.do("a")
    await shop.do("next")


async def discarded_expression(shop):
    {"a": shop.do}["a"]("a")
    await shop.do("next")


async def discarded_task(shop):
    shop.mail.task()
    await shop.do("next")


async def kept_step(shop):
    _receipt = shop.do("a")


async def asserted_step(shop):
    assert shop.do("a")


async def listed_steps(shop):
    return [shop.do(name) for name in "ab"]


async def background_step(shop):
    shop.background = asyncio.create_task(shop.do("a"))


async def blocking_submission_on_trio(shop):
    shop.mail.submit()


@pytest.mark.parametrize(
    "body",
    [
        *(direct_call, direct_async_call, discarded_step, discarded_expression, discarded_task),
        *(kept_step, asserted_step, listed_steps, background_step, blocking_submission_on_trio),
    ],
)
def test_wrong_call_pauses_at_its_line(body):
    shop = Shop(body, runtime="trio" if body is blocking_submission_on_trio else "asyncio")
    with memory_broker() as broker:
        divergence = shop.run(broker).divergence
    assert shop.effects == ["charge"]
    assert f"test_pausing_mistakes.py:{body.__code__.co_firstlineno + 1}:" in divergence.detail


async def closed_step(shop):
    shop.do("a").close()


async def early_end_of_list(shop):
    for call in (shop.do(name) for name in "ab"):
        await call
        break


async def race_with_delayed_step(shop):
    async def later(call):
        await asyncio.sleep(10)
        await call

    backup = asyncio.create_task(later(shop.do("b")))
    await asyncio.create_task(shop.do("a"))
    backup.cancel()


async def cancelled_step(shop):
    asyncio.create_task(shop.do("a")).cancel()


async def steps_behind_a_failed_one(shop):
    lock = asyncio.Lock()

    async def run(call):
        async with lock:
            await call
            raise KeyError

    first = shop.do("a")
    second = shop.do("b")
    third = shop.do("c")
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as tasks:
            for call in (first, second, third):
                tasks.create_task(run(call))


async def plain_function(shop):
    shop.mail.function()


@pytest.mark.parametrize(
    "body",
    [
        *(closed_step, early_end_of_list, race_with_delayed_step, cancelled_step),
        *(steps_behind_a_failed_one, plain_function),
    ],
)
def test_deliberately_unused_call_completes(body):
    with memory_broker() as broker:
        assert Shop(body).run(broker, 5).state == "completed"
    gc.collect()  # Python warns about the unused coroutines here, and not in a later test.


@pytest.mark.parametrize("continued_by_old_worker", [False, True])
def test_older_history_keeps_its_mistakes(continued_by_old_worker):
    app, task, calls = App(runtime="trio"), Deployment(), []
    mail = app.task(name="mail")(lambda: calls.append("mail"))

    @step(name="add")
    async def add(items: list[int]) -> None:
        items.append(1)

    async def begin() -> None:
        await step(name="first")(_nothing)()

    async def sell() -> list[int]:
        await step(name="first")(_nothing)()
        mail()
        add([])
        await add(items := [])
        return items

    task.completes(begin)
    kept = [step_record.STRICT_ROW] * continued_by_old_worker
    task.rows = [row for row in task.rows if row[1] in kept or not step_record.is_start_record(row[1])]
    assert (task.completes(sell), calls) == ([1], ["mail"])


async def _nothing() -> None: ...


# ---- Arguments ---------------------------------------------------------------------------------------


@dataclass
class Cart:
    items: list[int] = field(default_factory=list)
    total: float = float("nan")


@attrs.frozen
class FrozenCart:
    items: list[int] = attrs.Factory(list)


class Model(pydantic.BaseModel, extra="allow"):
    items: list[int] = []
    _status: str = "new"
    _client: Any = None
    _events: list[str] = []

    _receipt: str | None = None
    _total: int | None = None

    def mark_paid(self) -> None:
        self._receipt = "r-1"

    @property
    def total(self) -> int:
        if self._total is None:
            self._total = sum(self.items)
        return self._total

    @cached_property
    def size(self) -> int:
        return len(self.items)


@dataclass(frozen=True)
class Journal:
    def __post_init__(self) -> None:
        vars(self)["_events"] = []

    @property
    def state(self) -> str | None:
        return vars(self).get("state")


class Pair(NamedTuple):
    items: list[int]


CHANGES = {
    "dict": (lambda: {"total": 1}, lambda value: value.update(total=2)),
    "type": (lambda: {"total": 1}, lambda value: value.update(total=True)),
    "nested": (lambda: ({"a": [[]]},), lambda value: value[0]["a"][0].append(1)),
    "row's value": (lambda: [{"a": 1}, {"a": 1}], lambda value: value[1].update(a=True)),
    "row's key": (lambda: [{"a": 1}], lambda value: value[0].update(b=value[0].pop("a"))),
    "row's end": (lambda: [{"a": 1}, {"b": 1}], lambda value: value[0].update(b=value[1].pop("b"))),
    "row's list": (lambda: [{"a": 1}, {"a": []}], lambda value: value[1]["a"].append(1)),
    "list": (lambda: [2, 1], list.sort),
    "set": (set, lambda value: value.add(1)),
    "deque": (lambda: deque([[1]]), deque.pop),
    "defaultdict": (lambda: defaultdict(int), lambda value: value["a"]),
    "field": (Cart, lambda value: setattr(value, "total", 1)),
    "attribute": (Cart, lambda value: setattr(value, "receipt", "a")),
    "private": (Model, lambda value: setattr(value, "_status", "paid")),
    "private that was None": (Model, Model.mark_paid),
    "new private": (Cart, lambda value: setattr(value, "_receipt", {"id": 1})),
    "cache by hand": (Model, lambda value: value.total),
    "private object": (Model, lambda value: setattr(value, "_client", object())),
    "private list": (Model, lambda value: value._events.append("paid")),
    "private list of a frozen object": (Journal, lambda value: value._events.append("paid")),
    "deleted attribute": (Journal, lambda value: vars(value).pop("_events")),
    "property": (Journal, lambda value: vars(value).update(state="paid")),
    "extra": (Model, lambda value: setattr(value, "note", "a")),
    **{
        cls.__name__: (lambda cls=cls: cls(items=[]), lambda value: value.items.append(1))
        for cls in (Cart, FrozenCart, Model, Pair)
    },
}


@pytest.mark.parametrize("kind", CHANGES)
@pytest.mark.parametrize("is_changed", [True, False])
def test_changed_argument_pauses_until_it_is_accepted(kind, is_changed):
    (create, change), calls = CHANGES[kind], []

    @step(name="edit", key="a")
    async def edit(value: Any) -> None:
        calls.append(change(value) if is_changed else None)

    async def body(shop):
        await edit(value=create())
        await shop.do("next")

    shop = Shop(body)
    with memory_broker() as broker:
        divergence = shop.run(broker, 100).divergence
        if is_changed:
            assert (divergence.cause, shop.effects) == (Cause.CHANGED_VALUE, ["charge"])
            broker.client.resolve(shop.handle.id, "skip")
        shop.handle.result(timeout=10)
    assert (len(calls), shop.effects) == (1, ["charge", "next"])


def test_copied_rows_stay_shared_within_the_arguments():
    seen, row = [], {"a": 1}

    @step(name="read")
    async def read(first: Any, rows: Any) -> None:
        seen.extend([first, *rows])

    async def body(shop):
        await read(row, [row, row])

    with memory_broker() as broker:
        Shop(body).run(broker)
    assert seen[0] is seen[1] is seen[2] is not row


def test_step_may_fill_a_cached_property():
    @step(name="read")
    async def read(model: Model) -> int:
        return model.size

    async def job() -> int:
        return await read(Model(items=[2]))

    assert Deployment().completes(job) == 1


@pytest.mark.parametrize(
    ("kind", "path"),
    [
        ("nested", "value[0]['a'][0]"),
        ("row's key", "value[0]['a']"),
        ("list", "value[0]"),
        ("set", "value"),
        ("field", "value.total"),
        ("Model", "value.items"),
        ("private that was None", "value._receipt"),
    ],
)
def test_pause_names_the_changed_field(kind, path):
    create, change = CHANGES[kind]

    @step(name="edit", key="a")
    async def edit(value: Any) -> None:
        change(value)

    async def job() -> None:
        await edit(create())

    assert f"its argument `{path}`" in Deployment().pauses(job).detail


def test_path_can_omit_the_keys_of_an_encrypted_argument():
    arguments = StepArguments(({"ann@example.com": Cart()},), {}, ["carts"], [], is_strict=True)
    arguments.call(lambda carts: carts["ann@example.com"].items.append(1))
    assert arguments.find_changed(shows_keys=False) == "carts[...].items"


@pytest.mark.parametrize("ending", ["error", "last try", "cancellation"])
@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
def test_step_that_changes_an_argument_and_fails_pauses(ending, runtime):
    calls = []

    @step(name="book", retry=Retry(max_attempts=1) if ending == "last try" else None)
    async def book(booked: list[str]) -> None:
        calls.append(booked.append("hotel"))
        await anyio.sleep(5 if ending == "cancellation" else 0)
        raise ConnectionError

    async def body(shop):
        with suppress(ConnectionError), anyio.move_on_after(1):
            await book([])
        await shop.do("next")

    shop = Shop(body, runtime=runtime)
    with memory_broker() as broker:
        divergence = shop.run(broker, 100).divergence
        assert (divergence.cause, shop.effects) == (Cause.CHANGED_VALUE, ["charge"])
        assert divergence.tries > 1
        broker.client.resolve(shop.handle.id, "skip")
        shop.handle.result(timeout=10)
    assert (len(calls), shop.effects) == (1, ["charge", "next"])


@pytest.mark.parametrize("is_from_0_15", [False, True])
def test_no_deploy_resumes_a_task_whose_step_has_changed_an_argument(is_from_0_15):
    async def changing(order: dict[str, int]) -> int:
        order["total"] -= 10
        return order["total"]

    async def fixed(order: dict[str, int]) -> int:
        raise AssertionError

    def version(discount):
        async def sell() -> list[int]:
            order = {"total": 100}
            return [await step(name="discount")(discount)(order), order["total"]]

        return sell

    task = Deployment()
    assert task.pauses(version(changing)) == task.pauses(version(changing))
    assert step_record.GUARD_ROW in [row for _time_ms, row in task.rows]
    if is_from_0_15:
        add_code_hash(task)
    task.resolve(Action.SKIP, task.pauses(version(fixed)))
    assert task.completes(version(fixed)) == [90, 100]


def add_code_hash(task):
    """Give the record of a changed argument the form that 0.15.0 stores."""
    (row,) = [row for row in task.rows if step_record.decode(row[1]).changed_argument]
    row[1] = step_record.add_extras(row[1], {"changed_argument": ["order", "cpython-315", "0123456789abcdef"]})


def test_task_that_a_deploy_has_resumed_in_0_15_continues():
    @step(name="discount")
    async def discount(order: dict[str, int]) -> None:
        order["total"] -= 10

    async def sell() -> None:
        await discount({"total": 100})
        await step(name="ship")(_nothing)()

    task = Deployment()
    task.resolve(Action.SKIP, task.pauses(sell))
    task.completes(sell)
    task.rows = [row for row in task.rows if step_record.decode(row[1]).kind is not step_record.Kind.RESOLUTION]
    assert task.pauses(sell).cause == Cause.CHANGED_VALUE
    add_code_hash(task)
    task.completes(sell)


@pytest.mark.parametrize("options", [{"frozen": True}, {"eq": False}])
def test_constant_keeps_its_identity(options):
    free = make_dataclass("Plan", [("name", str)], **options)("free")

    @step(name="is_free", key="a")
    async def is_free(plans: list[Any]) -> bool:
        return plans[0] is free

    async def job() -> bool:
        return await is_free([free])

    assert Deployment().completes(job)


def test_shared_objects_are_neither_copied_nor_checked():
    app, seen = App(runtime="asyncio"), []
    cache, client, cart = {"rows": []}, {"lock": Lock(), "calls": 0}, Cart()
    app.resource("cache")(lambda: cache)

    @step(name="use", key="a")
    async def use(self: Cart, cache: Any, rows: Any, client: Any, progress: list[int]) -> None:
        self.total = cache["hits"] = client["calls"] = 1
        rows.append(1)
        await asyncio.sleep(2)
        seen.extend(progress)

    @app.durable_task(name="job")
    async def job(cache: Any = resource()) -> None:
        progress = [0]
        using = asyncio.create_task(use(cart, cache, cache["rows"], client, progress))
        await asyncio.sleep(1)
        progress.append(1)
        await using

    with memory_broker() as broker:
        broker.run(app)
        job.submit().result(timeout=10)
    assert (cart.total, cache, client["calls"], seen) == (1, {"rows": [1], "hits": 1}, 1, [0])


@pytest.mark.parametrize("timeout", [None, 5])
def test_each_try_gets_the_original_arguments(timeout):
    app, seen = App(), []

    @step(name="notify", retry=Retry(max_attempts=3, backoff_base=0.1), timeout=timeout)
    def notify(names: list[str]) -> None:
        seen.append(list(names))
        if len(seen) < 3:
            raise ConnectionError(names.pop())

    job = app.durable_task(name="job")(lambda: notify(["a", "b"]))
    with memory_broker() as broker:
        broker.run(app)
        job.submit().result(timeout=10)
    assert seen == [["a", "b"]] * 3


@pytest.mark.parametrize("old_fields", [[("id", int)], [("id", str), ("is_gift", bool)]], ids=["removed", "retyped"])
def test_undecodable_arguments_pause_a_started_task(old_fields):
    def version(cls):
        app = App()

        @app.durable_task(name="sell")
        def sell(order: cls) -> None:
            sleep(60)

        return app, sell

    new_class = make_dataclass("Order", [("id", int), ("is_gift", bool)])
    (new, sell), (old, _) = version(new_class), version(make_dataclass("Order", old_fields))
    with memory_broker() as broker:
        worker = broker.run(new)
        handle = sell.submit(new_class(1, True))
        broker.advance(5)
        worker.stop()
        worker = broker.worker(old)
        broker.advance(3600)
        assert handle.status().divergence.cause == Cause.ERROR
        worker.stop()
        broker.worker(new)
        handle.result(timeout=1000)


# ---- Other branches ----------------------------------------------------------------------------------


@pytest.mark.parametrize("mistake", ["pause_on", "direct call", "blocking call", "discarded step", "changed argument"])
@pytest.mark.parametrize("runtime", ["asyncio", "trio"])
def test_pause_lets_sibling_steps_finish(mistake, runtime):
    @step(name="edit")
    async def edit(items: list[int]) -> None:
        if mistake == "pause_on":
            raise AttributeError
        items.append(1)

    async def body(shop):
        @step(name="upload")
        async def upload() -> None:
            shop.effects.append("upload")
            await anyio.sleep(5)

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(upload)
            await anyio.sleep(1)
            if mistake == "discarded step":
                shop.do()
            if mistake == "blocking call":
                shop.mail()
            await (shop.amail() if mistake == "direct call" else edit([]))

    shop = Shop(body, pause_on=AttributeError, runtime=runtime)
    with memory_broker() as broker:
        assert shop.run(broker).divergence is not None
    assert shop.effects == ["charge", "upload"]


@pytest.mark.parametrize(
    "wrap", [int, str, lambda item: {"id": item}, lambda item: (item, object()), lambda item: [item, 7]]
)
@pytest.mark.usefixtures("histories_of_0_15")
def test_threads_receive_their_own_readings_in_any_order(wrap: Any) -> None:
    rig, items = Deployment(), [0, 1]

    def read(item: Any) -> datetime:
        rig.now += 1_000
        return now()

    def job() -> list[datetime]:
        with ThreadPoolExecutor(1) as pool:
            readings = {item: pool.submit(copy_context().run, read, wrap(item)).result() for item in items}
        items.reverse()
        return [readings[0], readings[1]]

    rig.now = 1_000
    first = rig.completes(job)
    assert first[0] < first[1]
    assert rig.completes(job) == first


@pytest.mark.usefixtures("histories_of_0_15")
def test_threads_that_share_a_list_receive_their_own_readings() -> None:
    rig = Deployment()

    def read_prices(done: list[str]) -> datetime:
        rig.now += 1_000
        done.append("prices")
        return now()

    def read_stock(done: list[str]) -> datetime:
        rig.now += 1_000
        done.append("stock")
        return now()

    functions = [read_prices, read_stock]

    def job() -> list[datetime]:
        done: list[str] = []
        with ThreadPoolExecutor(1) as pool:
            readings = {function: pool.submit(copy_context().run, function, done).result() for function in functions}
        functions.reverse()
        return [readings[read_prices], readings[read_stock]]

    rig.now = 1_000
    first = rig.completes(job)
    assert first[0] < first[1]
    assert rig.completes(job) == first


def run_queue_workers(rig: Deployment, items: list[int], is_ticking: bool, call: Any) -> dict[str, datetime]:
    """Run identical threads, each of which takes the next item, reads the clock and calls a step."""
    pending, started = items.copy(), []

    def tick() -> None:
        rig.now += 1_000 * is_ticking

    def take_item() -> None:
        item = pending.pop()
        tick()
        started.append((str(item), now()))
        call(item)

    with ThreadPoolExecutor(1) as pool:
        for _ in items:
            pool.submit(copy_context().run, take_item).result()
    return dict(started)


@step
def process_item(item: int) -> None: ...


@pytest.mark.parametrize(
    ("is_reordered", "is_ticking", "call", "pauses"),
    [
        (True, True, process_item, True),
        (False, True, process_item, False),
        (True, False, process_item, False),  # The times are equal.
        (True, True, lambda _item: process_item(0), False),  # No record depends on the item.
    ],
)
@pytest.mark.usefixtures("histories_of_0_15")
def test_exchanged_readings_pause_the_task(is_reordered: bool, is_ticking: bool, call: Any, pauses: bool) -> None:
    rig, items = Deployment(), [0, 1]

    def job() -> dict[str, datetime]:
        return run_queue_workers(rig, items, is_ticking, call)

    rig.now = 1_000
    rig.completes(job)
    if is_reordered:
        items.reverse()
    if pauses:
        divergence = rig.pauses(job)
        assert divergence.cause == Cause.CHANGED_VALUE
        rig.resolve(Action.SKIP, divergence)
    rig.completes(job)


def stamp_after(take: Callable[[], int | None], times: dict[int, datetime]) -> None:
    while (item := take()) is not None:
        process_item(item)
        times[item] = now()


def stamp_after_in_helper(take: Callable[[], int | None], times: dict[int, datetime]) -> None:
    def handle(item: int) -> datetime:
        process_item(item)
        return now()

    for item in iter(take, None):
        times[item] = handle(item)


def work_until_deadline(take: Callable[[], int | None], _times: dict[int, datetime]) -> None:
    while now().year < 3000 and (item := take()) is not None:
        process_item(item)


def stop_at_deadline(take: Callable[[], int | None], _times: dict[int, datetime]) -> None:
    while True:
        if now().year > 3000 or (item := take()) is None:
            break
        process_item(item)


def stamp_before(take: Callable[[], int | None], times: dict[int, datetime]) -> None:
    while (item := take()) is not None:
        times[item] = now()
        process_item(item)


def check_each_item(take: Callable[[], int | None], _times: dict[int, datetime]) -> None:
    for item in iter(take, None):
        if now().year > item:
            process_item(item)


@pytest.mark.parametrize(
    ("work", "pauses"),
    [
        (stamp_after, False),
        (stamp_after_in_helper, False),
        (work_until_deadline, True),
        (stop_at_deadline, True),
        (stamp_before, True),
        (check_each_item, True),
    ],
)
@pytest.mark.usefixtures("histories_of_0_15")
def test_queue_worker_pauses_if_an_item_may_get_another_reading(work: Any, pauses: bool) -> None:
    rig, items = Deployment(), [0, 1, 2]

    def job() -> dict[int, datetime]:
        pending, times = items.copy(), dict[int, datetime]()

        def take() -> int | None:
            rig.now += 1_000
            return pending.pop() if pending else None

        with ThreadPoolExecutor(1) as pool:
            pool.submit(copy_context().run, work, take, times).result()
        return times

    rig.now = 1_000
    first = rig.completes(job)
    items.reverse()
    if pauses:
        assert rig.pauses(job).cause == Cause.CHANGED_VALUE
    else:
        assert rig.completes(job) == first


# ---- Reasons to compensate ---------------------------------------------------------------------------


def raising(error, place, is_fixed=False):
    async def body(shop):
        async def ship() -> None:
            shop.effects.append("ship")
            if not is_fixed:
                raise error

        if place == "group":
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(step(name="ship")(ship)())
        elif place == "caught":
            with pytest.raises(type(error)):
                await step(name="ship")(ship)()
        else:
            await (step(name="ship")(ship) if place == "step" else ship)()

    return body


@pytest.mark.parametrize(
    ("error", "place"),
    [
        *[(cls(), "function") for cls in (NameError, ImportError, AttributeError)],
        *[(TypeError(), p) for p in ("step", "group")],
    ],
)
def test_bug_pauses_a_saga_until_its_workers_change(error, place):
    shop = Shop(raising(error, place))
    with memory_broker() as broker:
        assert shop.run(broker, 7200).divergence.cause == Cause.ERROR
        assert shop.effects == ["charge", "ship"]
        broker.client.resolve(shop.handle.id, "retry")
        broker.advance(7200)
        assert shop.effects == ["charge", "ship", "ship"]
        other = App()
        other.task(name="other")(lambda: None)
        broker.worker(other)
        shop.worker.stop()
        broker.advance(1)
        broker.worker(Shop(raising(error, place, is_fixed=True), shop.effects).app)
        shop.handle.result(timeout=5)
    assert shop.effects == ["charge", "ship", "ship", "ship"]


@pytest.mark.parametrize(
    ("error", "place", "options", "state"),
    [
        (TypeError(), "caught", {}, "completed"),
        (TypeError(), "step", {"give_up_on": TypeError}, "dead"),
        (TypeError(), "step", {"deadline": 60}, "dead"),
        (KeyError(), "step", {"retry": Retry(max_attempts=2)}, "dead"),
    ],
)
def test_other_ends_are_not_paused(error, place, options, state):
    shop = Shop(raising(error, place), **options)
    with memory_broker() as broker:
        assert (shop.run(broker).state, "refund" in shop.effects) == (state, state == "dead")


@step
async def poll() -> None:
    raise WaitTimeout("the provider is slow")


async def wait_for_handle(shop):
    await (await shop.mail.options(delay=9000).asubmit()).aresult(timeout=10)


WAITS = {
    "signal": lambda shop: shop.shipped.areceive(timeout=10),
    "child": lambda shop: shop.mail.options(delay=9000).task().aresult(timeout=10),
    "promise": lambda shop: shop.approval.task().aresult(timeout=10),
    "handle": wait_for_handle,
    "step": lambda shop: poll(),
}


@pytest.mark.parametrize("wait", WAITS)
def test_expired_wait_is_not_retried(wait):
    shop = Shop(WAITS[wait], retry=Retry(backoff_base=600, cap=600))
    with memory_broker() as broker:
        assert (shop.run(broker, 100).state == "dead", "refund" in shop.effects) == (wait != "step",) * 2


@pytest.mark.parametrize("is_caught", [False, True])
def test_key_of_another_type_pauses_until_it_is_free(is_caught):
    async def body(shop):
        try:
            await shop.mail.options(unique="a").asubmit()
        except Conflict:
            if not is_caught:
                raise
        await sleep(600)

    shop = Shop(body)
    with memory_broker() as broker:
        broker.use(shop.app)
        shop.amail.options(unique="a", delay=300).submit("holder")
        assert (shop.run(broker, 200).divergence is None) == is_caught
        assert len(broker.client.export_history(shop.handle.id)["rows"]) < 10
        shop.handle.result(timeout=2000)
    assert shop.effects == ["charge", "holder", *["mail"] * (not is_caught)]


STREAMS = {
    "generator": lambda: (line for line in "abcd"),
    "list iterator": lambda: iter([*"abcd"]),
    "map": lambda: map(str, "abcd"),
    "csv": lambda: csv.reader("abcd"),
    "csv with header": lambda: csv.DictReader("xabcd"),
    "text": lambda: io.StringIO("a\nb\nc\nd\n"),
    "bytes": lambda: io.BufferedReader(io.BytesIO(b"a\nb\nc\nd\n")),
}


@pytest.mark.parametrize("reads", [0, 1, 9])
@pytest.mark.parametrize("kind", STREAMS)
def test_retried_step_never_gets_the_rest_of_a_stream(kind, reads):
    app, tries = App(), []

    @step(name="count", key="all", retry=Retry(max_attempts=2, backoff_base=0.01))
    def count(rows) -> int:
        tries.append(rows)
        if len(tries) == 1:
            list(islice(rows, reads))
            raise OSError
        return len(list(rows))

    total = app.durable_task(name="total")(lambda: count(STREAMS[kind]()))
    with memory_broker(check=False) as broker:
        broker.run(app)
        handle = total.submit()
        broker.run_until_done()
        if kind in ("text", "bytes") or (reads == 0 and kind != "map"):
            assert handle.result() == 4
        else:
            assert (handle.status().state, len(tries)) == ("dead", 1)


def test_retried_step_does_not_overwrite_an_output():
    app, output, tries = App(), io.StringIO(), []

    @step(name="write", key="all", retry=Retry(max_attempts=2, backoff_base=0.01))
    def write(file) -> None:
        tries.append(file)
        if len(tries) == 1:
            output.write("from another step, ")
            raise OSError
        file.write("from this one")

    job = app.durable_task(name="job")(lambda: write(output))
    with memory_broker(check=False) as broker:
        broker.run(app)
        job.submit().result(timeout=10)
    assert output.getvalue() == "from another step, from this one"
