"""The table of operations. Each is a coroutine that uses one feature and observes everything that it returns."""

from collections.abc import Awaitable, Callable
from uuid import NAMESPACE_OID, uuid5

import tq
from tests.simulation.combination.library import MAY_STAY, Declined
from tests.simulation.combination.slot import Slot
from tq import Debounce, TaskFailed, Unique, WaitTimeout, current, first, group, patched, sleep

Operation = Callable[[Slot], Awaitable[None]]
NEVER_S = 9 * 365 * 86_400


def calls(step_name: str) -> Operation:
    async def operation(s):
        try:
            s.see("result", await s.call(getattr(s, step_name), s.item))
        except Declined as error:
            s.see("error", error)
            s.see("error.cause", type(error.__cause__).__name__)

    return operation


def awaits(build_workflow) -> Operation:
    """Submit a workflow and wait for it in one call."""

    async def operation(s):
        try:
            s.see("result", await s.send(build_workflow(s), "result"))
        except TaskFailed as error:
            s.see("error", (error.remote.type, error.remote.message))

    return operation


def submits(build_workflow, times: int = 1) -> Operation:
    """Submit a workflow, and then wait through its handle."""

    async def operation(s):
        await collect(s, [await s.send(build_workflow(s), "submit") for _ in range(times)])

    return operation


def keyed(build_options, times: int = 1) -> Operation:
    return submits(lambda s: s.double.options(**build_options(s.key)).task(s.item), times)


def held(build_key) -> Operation:
    """Submit a task whose unique key another task holds, and then a task whose key is free."""

    async def operation(s):
        task = s.double.options(unique=build_key(s.key), delay=NEVER_S, tags=[MAY_STAY])
        holder, duplicate = [await s.send(task, "submit", s.item) for _ in range(2)]
        s.see_handle(duplicate)
        s.see("same task", holder == duplicate)
        await collect(s, [await s.send(s.double.options(unique=build_key(f"{s.key}.free")), "submit", s.item)])

    return operation


async def collect(s, handles):
    s.see("distinct tasks", len(set(handles)))
    for handle in handles:
        s.see_handle(handle)
        s.see("result", await s.method(handle, "result"))


async def limited_steps(s):
    """Call two steps that share a limit, so that the second must wait."""
    for number in range(2):
        s.see("result", await s.call(s.ask, s.Item(s.name, s.item.amount + number)))


async def batch(s):
    await collect(s, await s.send(s.double, "submit_many", [(s.item,), (s.item,)]))


async def debounce(s):
    tasks = [
        s.double.options(unique=Debounce(s.key, seconds), delay=None, tags=[MAY_STAY]) for seconds in (NEVER_S, 0.1)
    ]
    await collect(s, [await s.send(task, "submit", s.item) for task in tasks])


async def await_shared_promise(s):
    """Wait for a promise that all generations of the task share."""
    await durable_sleep(s)
    s.see("result", await s.send(s.shared_approval.task(s.name, key=f"{current().id}.{s.name}"), "result"))


async def send_signal(s):
    handle = await s.send(s.listen, "submit", s.name)
    s.see("receiver", await s.send(s.note, "send", handle.id, s.item) == handle)
    await collect(s, [handle])


async def send_with_start(s):
    await collect(s, [await s.send(s.note, "send_with_start", s.listen.options(unique=s.key).task(s.name), s.item)])


async def receive_signal(s):
    s.request_signal()
    s.see("value", await s.method(s.signal, "receive"))
    try:
        s.see("duplicate", await s.method(s.signal, "receive", timeout=0))
    except WaitTimeout:
        s.see("mailbox", "empty")


async def first_of_signal(s):
    s.request_signal()
    s.see("winner", await s.call(first, s.approval.task(f"ignore {s.name}"), s.signal, NEVER_S))


async def first_of_child(s):
    s.see("winner", await s.call(first, s.signal, s.double.task(s.item), NEVER_S))


async def first_of_timer(s):
    s.see("winner", await s.call(first, s.signal, s.long_wait_s))


async def durable_sleep(s):
    await s.call(sleep, s.long_wait_s)


def sets_value(*, in_step: bool) -> Operation:
    """Set a stored value twice, and observe that the replay after a sleep does not publish it again."""

    async def operation(s):
        if in_step:
            await s.call(s.advance, s.item)
        else:
            s.value_of(s.name).set(s.item)
            s.value_of(s.name).set(s.Item(s.name, s.item.amount * 2))
        value, version = await s.call(s.read_value, s.item, "before")
        s.see("result", value)
        await s.call(sleep, s.long_wait_s)
        s.see("value unchanged", await s.call(s.read_value, s.item, "after") == (value, version))

    return operation


async def scheduled_run(s):
    """Observe the schedule. The driver starts a program that contains this operation from one."""
    s.see_stable("scheduled_at", current().scheduled_at)
    s.see("schedule", current().headers.get("tq-cron"))


async def versioned(s):
    s.see("patched", patched(s.name))


async def read_clock(s):
    s.see_stable("now", await s.method(tq, "now"))


def doubles(s, count: int = 2):
    return [s.double.task(s.item) for _ in range(count)]


OPERATIONS: dict[str, Operation] = {
    "step": calls("charge"),
    "step:failing": calls("decline"),
    "step:limited": limited_steps,
    "step:pausing-limit": calls("back_off"),
    "step:retried": calls("reconnect"),
    "step:compensated": calls("book"),
    "step:uncancellable": calls("persist"),
    "step:streaming": calls("narrate"),
    "stream": calls("publish"),
    "value:recorded": sets_value(in_step=False),
    "value:in-step": sets_value(in_step=True),
    "await:child": awaits(lambda s: s.double.task(s.item)),
    "await:failing-child": awaits(lambda s: s.refuse.task(s.item)),
    "await:chain": awaits(lambda s: s.delegate.task(s.item).then(s.double)),
    "await:group": awaits(lambda s: group(doubles(s))),
    "await:promise": awaits(lambda s: s.approval.task(s.name)),
    "await:keyed-promise": awaits(lambda s: s.shared_approval.task(s.name, key=s.key)),
    "await:shared-promise": await_shared_promise,
    "await:limited-task": awaits(lambda s: s.quote.task(s.item)),
    "await:watched-task": awaits(lambda s: s.ship.task(s.item)),
    "await:batch-item": awaits(lambda s: s.embed.task(s.item)),
    "submit:child": submits(lambda s: s.double.task(s.item)),
    "submit:chain": submits(lambda s: s.double.task(s.item).then(s.double)),
    "submit:promise": submits(lambda s: s.approval.task(s.name)),
    "submit:batch": batch,
    "group:calls": submits(lambda s: group(doubles(s)).then(s.total)),
    "group:chains": submits(lambda s: group(call.then(s.double) for call in doubles(s))),
    "group:groups": submits(lambda s: group([group(doubles(s)), group(doubles(s, 1))])),
    "group:promises": submits(lambda s: group([s.approval.task(s.name), s.shared_approval.task(s.name, key=s.key)])),
    "group:failing": submits(lambda s: group([s.refuse.task(s.item), *doubles(s, 1)], failed="skip")),
    "group:batch-items": submits(
        lambda s: group([s.embed.task(s.item), s.embed.task(s.Item(s.name, s.item.amount * 0))], failed="skip")
    ),
    "key:id": keyed(lambda key: {"id": str(uuid5(NAMESPACE_OID, key))}, times=2),
    "key:idempotency": keyed(lambda key: {"idempotency_key": key}, times=2),
    "key:limits": keyed(lambda key: dict.fromkeys(["order_key", "concurrency_key", "rate_key", "fair_key"], key)),
    "key:function": submits(lambda s: s.double.task(s.item).then(s.deliver, s.key)),
    "key:unique": held(Unique),
    "key:unique-pending": held(lambda key: Unique(key, during="pending")),
    "key:unique-period": held(lambda key: Unique(key, seconds=86_400)),
    "key:debounce": debounce,
    "signal:send": send_signal,
    "signal:send-start": send_with_start,
    "signal:receive": receive_signal,
    "first:signal": first_of_signal,
    "first:child": first_of_child,
    "first:timer": first_of_timer,
    "sleep": durable_sleep,
    "scheduled-run": scheduled_run,
    "patched": versioned,
    "now": read_clock,
}
