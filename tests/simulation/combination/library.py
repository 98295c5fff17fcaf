"""The steps, tasks and promises that the operations call.

The annotations refer to a class that differs between releases, so this module must not postpone their evaluation.
"""

import asyncio
import inspect
from contextlib import suppress
from dataclasses import field, make_dataclass
from decimal import Decimal
from functools import wraps
from types import SimpleNamespace

import anyio

from tests.simulation.combination.journal import Journal
from tests.simulation.combination.setup import Release, Setup
from tq import App, Fatal, Finished, Retry, Snooze, Workflow, current, step
from tq.testing.simulation import START

CHILD_QUEUE = "children"
MAY_STAY = "may-stay"
"""The tag of tasks that need not finish, such as a task that waits for a signal from a cancelled sender."""
WORK_S = 1
"""The duration of an async step and the delay of a child task, during which a timeout can expire or another
branch can run."""
LONG_WAIT_S = {"simulated": 6, "real": 0.05}
"""A wait that suspends the task. A task in a child process is suspended by any wait."""
SLOW_S = 10  # Long enough to suspend a task that waits for the child.


class Declined(Exception):
    """The error of a step that always fails."""


def build_item_class(release: Release) -> type:
    """Return the type of all values. Plain JSON would lose its class and its ``Decimal``."""
    new_fields = [("note", str, field(default="", repr=False))] if release.has_new_defaults else []
    return make_dataclass("Item", [("slot", str), ("amount", Decimal), *new_fields], frozen=True)


def add_default_parameter(function):
    """Return the function with another parameter, which has a default."""

    @wraps(function)
    def changed(*args, is_urgent=False, **kwargs):
        return function(*args, **kwargs)

    signature = inspect.signature(function)
    parameter = inspect.Parameter("is_urgent", inspect.Parameter.KEYWORD_ONLY, default=False, annotation=bool)
    changed.__signature__ = signature.replace(parameters=[*signature.parameters.values(), parameter])
    changed.__annotations__ = {**function.__annotations__, "is_urgent": bool}
    return changed


async def sleep_despite_cancellation(seconds: float) -> None:
    with suppress(asyncio.CancelledError), anyio.CancelScope(shield=True):
        await anyio.sleep(seconds)


def as_step(function, setup: Setup, duration_s: float = 0, wait=anyio.sleep, **options):
    """Return the function as a step of the kind that the setup's runtime calls."""

    @wraps(function)
    async def coroutine(*args, **kwargs):
        result = function(*args, **kwargs)
        await wait(duration_s)
        return result

    return step(name=function.__name__, **options)(function if setup.runtime == "def" else coroutine)


def build_library(app: App, setup: Setup, release: Release, journal: Journal, codec) -> SimpleNamespace:
    """Declare the library on ``app``, and return its members by name. ``codec`` is that of its tasks, or None."""
    Item = build_item_class(release)
    work_s = WORK_S if setup.around or setup.branches else 0
    delay_s = SLOW_S if setup.has_slow_children else work_s
    library = SimpleNamespace(app=app, Item=Item)

    def declare(decorate):
        def add(function):
            declared = decorate(add_default_parameter(function) if release.has_new_defaults else function)
            setattr(library, function.__name__, declared)
            return declared

        return add

    def a_step(**options):
        return declare(lambda function: as_step(function, setup, work_s, **options))

    def a_task(decorator=app.task, **options):
        options |= {"queue": CHILD_QUEUE} | ({"codec": codec} if codec else {})
        return declare(lambda function: decorator(name=function.__name__, **options)(function))

    def work(name: str, item: Item, idempotency_key: str) -> Item:
        journal.effect(name, item, idempotency_key)
        return Item(item.slot, item.amount * 2)

    @a_step()
    def charge(item: Item) -> Item:
        return work("charge", item, current().step_id)

    @a_step()
    def decline(item: Item) -> Item:
        work("decline", item, current().step_id)
        raise Declined("no funds", 402)

    @a_step(retry=Retry(max_attempts=3, backoff_base=LONG_WAIT_S[setup.broker], jitter=0))
    def reconnect(item: Item) -> Item:
        if journal.is_first_time("reconnect", current().step_id):
            raise ConnectionError("try again")
        return work("reconnect", item, current().step_id)

    # A restricted API key may use only the limits whose names match its queues.
    requests = app.limit(CHILD_QUEUE, rate=f"1/{round(LONG_WAIT_S[setup.broker] * 1000)}ms burst 1")

    def note_limited_call() -> None:
        if setup.broker == "simulated":
            journal.write("limited call", (app.client.clock.wall_ms() - START.timestamp() * 1000) / 1000)

    @a_step(limits=[requests])
    def ask(item: Item) -> Item:
        note_limited_call()
        return work("ask", item, current().step_id)

    @a_step(limits=[requests])
    def back_off(item: Item) -> Item:
        note_limited_call()
        if journal.is_first_time("back_off", current().step_id):
            raise Snooze(LONG_WAIT_S[setup.broker], pause=requests)
        return work("back_off", item, current().step_id)

    @a_task(delay=delay_s, limits=[requests])
    def quote(item: Item) -> Item:
        note_limited_call()
        return work("quote", item, current().id)

    @a_task(delay=delay_s)
    def ship(item: Item) -> Item:
        return work("ship", item, current().id)

    @app.on_finished(library.ship, name="notify", queue=CHILD_QUEUE, states=["completed"])
    def notify(task: Finished[Item], item: Item) -> None:
        journal.effect("notify", Item(item.slot, item.amount + task.result.amount), task.id)

    # A batch function has exactly one parameter, so it does not get the new default of a later release.
    batch_options = {
        "queue": CHILD_QUEUE,
        "delay": delay_s,
        "size": 2,
        "wait": LONG_WAIT_S[setup.broker],
        "codec": codec,
    }

    @app.batch_task(name="embed", limits=[requests], **batch_options)
    def embed(items: list[Item]) -> list[Item | Exception]:
        note_limited_call()
        return [
            work("embed", item, id) if item.amount else Fatal("nothing to embed")
            for item, id in zip(items, current().item_ids, strict=True)
        ]

    library.embed = embed

    def publish(item: Item) -> None:
        journal.write("streamed")
        current().stream([item.slot, "first part"])
        current().stream([item.slot, "second part"])

    @a_step()
    def narrate(item: Item) -> None:
        publish(item)

    def value_of(slot: str):
        return app.value(slot, Item)

    @a_step()
    def advance(item: Item) -> None:
        value_of(item.slot).set(item)
        value_of(item.slot).set(Item(item.slot, item.amount * 2))

    def read_value(item: Item, label: str) -> tuple[Item, int]:
        """Return the stored value and its version. ``label`` tells the calls apart."""
        return value_of(item.slot).get(current().id, SLOW_S), app.client.task_values(
            current().id, name=item.slot
        ).version

    async def aread_value(item: Item, label: str) -> tuple[Item, int]:
        value = await value_of(item.slot).aget(current().id, SLOW_S)
        return value, (await app.async_client.task_values(current().id, name=item.slot)).version

    library.read_value = declare(step(name="read_value"))(read_value if setup.runtime == "def" else aread_value)

    @a_step(wait=sleep_despite_cancellation)
    def persist(item: Item) -> Item:
        return work("persist", item, current().step_id)

    @a_task()
    def unbook(item: Item) -> None:
        journal.write("compensation", item.slot, current().step_id)

    @a_step(undo=unbook)
    def book(item: Item) -> Item:
        journal.write("to compensate", item.slot, current().step_id)
        return work("book", item, current().step_id)

    @a_task(delay=delay_s)
    def double(item: Item) -> Item:
        return work("double", item, current().id)

    @a_task(delay=delay_s)
    def refuse(item: Item) -> Item:
        work("refuse", item, current().id)
        raise Fatal("out of stock")

    @a_task()
    def total(items: list[Item]) -> Item:
        return work("total", Item(items[0].slot, sum(item.amount for item in items)), current().id)

    @a_task(concurrency_key=lambda customer: customer)
    def deliver(item: Item, customer: str) -> Item:
        return work("deliver", item, current().id)

    @a_task()
    def delegate(item: Item) -> Workflow[Item]:
        return double.task(item)

    @a_task(app.durable_task, tags=[MAY_STAY])
    def listen(slot: str) -> Item:
        return work("listen", library.note.receive(), current().id)

    library.publish, library.value_of = publish, value_of
    library.note = app.signal("note", Item)
    library.approval = app.promise("approval", Item, queue=CHILD_QUEUE)
    library.shared_approval = app.promise("shared_approval", Item, queue=CHILD_QUEUE, tags=[MAY_STAY])
    return library
