"""Steps: a recorded step is not repeated, however the run that recorded it ended."""

import asyncio
import sys
import threading
import traceback
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from types import SimpleNamespace
from typing import Any

import attrs
import pytest
import structlog
import trio
import trio.testing

from tests.unit.app.steps_rig import DurableTaskRig, Loop, UncheckedRig
from tq import current
from tq.app.step import step
from tq.attempt.requests import WriteCallback
from tq.client.models import Submitted
from tq.durable.operations.fingerprints import Fingerprint
from tq.errors import InternalError, InvalidRequest, InvalidState, TqError
from tq.model import cbor, step_record
from tq.model.enums import COMPLETE, FAIL, SNOOZE
from tq.model.step_record import Kind

done: list[Any] = []
"""The side effects of the current test's steps."""


@pytest.fixture(autouse=True)
def _nothing_done() -> None:
    done.clear()


class Declined(Exception):
    def __init__(self, code: int, why: str) -> None:
        super().__init__(f"declined with {code}")
        self.code = code
        self.why = why


@attrs.frozen
class Receipt:
    order: str
    cents: int


@step
async def charge(order: str, cents: int = 500) -> Receipt:
    done.append((order, current().step_id))
    return Receipt(order, cents)


@step
def charge_here(order: str, cents: int = 500) -> Receipt:
    done.append((order, current().step_id))
    return Receipt(order, cents)


@step
async def decline(code: int) -> None:
    done.append(code)
    raise Declined(code, "no money")


@step
async def notify(text: str) -> None:
    done.append(text)


@step
async def breaks_first(what: str) -> str:
    done.append(what)
    if done.count(what) == 1:
        raise OSError(5, "broken")
    return what


def failed(runs: DurableTaskRig) -> str:
    """Run the task once, and return the type of its error."""
    outcome, body = runs.run()
    assert outcome == FAIL
    return str(body[0][0])


# ---- Replay ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_step_is_not_repeated_after_a_failure(loop: Loop) -> None:
    async def sell(order: str) -> str:
        receipt = await charge(order)
        assert receipt == Receipt("o", 500)
        return await breaks_first("mail") + receipt.order

    runs = DurableTaskRig(sell, "o", loop=loop)
    assert failed(runs) == "OSError"
    assert runs.result() == "mailo"
    assert [name for name, *_ in done] == ["o", "m", "m"]


def test_sync_task_supports_steps() -> None:
    def sell(order: str) -> int:
        receipt = charge_here(order)
        if len(done) == 1:
            done.append("fails")
            raise OSError
        return receipt.cents

    runs = DurableTaskRig(sell, "o", loop="thread")
    assert failed(runs) == "OSError"
    assert runs.result() == 500
    assert len(done) == 2


def test_retried_step_keeps_its_id() -> None:
    @step(key="pay")
    async def pay() -> None:
        done.append(current().step_id)
        if len(done) == 1:
            raise OSError

    async def sell() -> str:
        await pay()
        return current().step_id

    runs = DurableTaskRig(sell)
    failed(runs)
    assert runs.result() == str(uuid.UUID(bytes=bytes(15) + b"t"))  # Outside a step, `step_id` is the task's ID.
    assert done[0] == done[1] != str(uuid.UUID(bytes=bytes(15) + b"t"))


def test_context_reports_whether_it_is_replaying() -> None:
    async def sell() -> list[bool]:
        seen = [current().is_rerun]
        await charge("o")
        seen.append(current().is_rerun)
        await breaks_first("mail")
        return [*seen, current().is_rerun]

    runs = DurableTaskRig(sell)
    failed(runs)
    assert runs.result() == [True, False, False]


def test_all_submissions_before_the_first_step_are_recorded() -> None:
    """The task submits as many as a step log can hold."""

    def sell() -> None:
        for number in range(1_100):
            key = number.to_bytes(16)
            current().add_early_submission(("add", Fingerprint(key, key, {}, is_repeatable=True), [Submitted(key)]))
        charge_here("o")

    runs = DurableTaskRig(sell, loop="thread")
    runs.result()
    assert [step.ids[0] for step in runs.steps if step.kind is Kind.TASKS] == [n.to_bytes(16) for n in range(1_100)]


@pytest.mark.parametrize("loop", ["trio", "thread"])
def test_records_of_a_newer_version_postpone_the_task(loop: Loop) -> None:
    """The attempt does not count."""

    async def sell() -> None:
        done.append("runs")

    runs = DurableTaskRig(sell if loop == "trio" else lambda: done.append("runs"), loop=loop)
    runs.rows += [[0, step_record.encode_sleep(b"key", 1, None)], [0, cbor.dumps([99, b"other", "name", 0])]]
    with structlog.testing.capture_logs() as logs:
        assert runs.run()[0] == SNOOZE
    assert [line["event"] for line in logs] == ["task postponed until tq is upgraded"]
    assert "Upgrade this worker" in logs[0]["reason"]
    assert not done
    assert len(runs.rows) == 2


# ---- Step identity -----------------------------------------------------------------------------------


def test_step_key_ignores_default_arguments() -> None:
    async def sell(is_new: bool) -> None:
        await (charge(cents=500, order="o") if done else charge("o"))
        await breaks_first("mail")

    runs = DurableTaskRig(sell, True)
    failed(runs)
    runs.result()
    assert len(done) == 3


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_steps_can_be_reordered(loop: Loop) -> None:
    async def sell() -> list[int]:
        orders = [("a", 1), ("b", 2), ("c", 3)]
        if done:
            orders.reverse()
        cents = sorted([(await charge(*order)).cents for order in orders])
        await breaks_first("mail")
        return cents

    runs = UncheckedRig(sell, loop=loop)
    failed(runs)
    assert runs.result() == [1, 2, 3]
    assert len(done) == 5


def test_equal_calls_are_counted() -> None:
    async def sell() -> None:
        for _ in range(3):
            await charge("o")
        await breaks_first("mail")

    runs = DurableTaskRig(sell)
    failed(runs)
    runs.result()
    assert len({id for name, id in (one for one in done if isinstance(one, tuple))}) == 3
    assert len(done) == 5


def test_step_without_arguments_is_keyed_by_the_previous_step() -> None:
    """Otherwise concurrent branches could swap their results after a crash."""

    async def pay(order: str, wait: float) -> list[str]:
        await notify(order)
        if ("again" in done) is (order == "b"):
            await asyncio.sleep(wait)
        return [order, str(await asyncio.to_thread(step(uuid.uuid4)))]

    async def sell() -> list[list[str]]:
        ids = await asyncio.gather(pay("a", 0.0), pay("b", 0.01))
        done.append(ids)
        done.append("again")
        if len(done) < 6:
            raise OSError
        return ids

    runs = DurableTaskRig(sell, loop="asyncio")
    failed(runs)
    assert runs.result() == done[2]


async def fresh(_order: str = "") -> str:
    return str(uuid.uuid4())


async def same() -> str:
    return "the same"


async def on_asyncio(function: Any, *calls: tuple[Any, ...]) -> None:
    async def branch(*args: Any) -> None:
        await step(function)(*args)
        await asyncio.sleep(0)

    await asyncio.gather(*(branch(*args) for args in calls))


async def on_trio(function: Any, *calls: tuple[Any, ...]) -> None:
    async def branch(*args: Any) -> None:
        await step(function)(*args)
        await trio.testing.wait_all_tasks_blocked()

    async with trio.open_nursery() as nursery:
        for args in calls:
            nursery.start_soon(branch, *args)


async def in_turn(function: Any, *calls: tuple[Any, ...]) -> None:
    for args in calls:
        await step(function)(*args)
        await asyncio.create_task(step(function)(*args))
        await asyncio.to_thread(step(uuid.uuid4))


@pytest.mark.parametrize(
    ("way", "function", "calls", "is_named"),
    [
        (on_asyncio, fresh, [(), (), ()], True),
        (on_trio, fresh, [("a",), ("a",)], True),
        (on_asyncio, fresh, [("a",), ("b",)], False),
        (on_trio, same, [(), ()], False),
        (in_turn, fresh, [("a",), ("a",)], False),
    ],
)
def test_ambiguous_concurrent_calls_are_detected(way: Any, function: Any, calls: Any, is_named: bool) -> None:
    async def sell() -> None:
        await way(function, *calls)

    rig = DurableTaskRig(sell, loop="trio" if way is on_trio else "asyncio")
    rig.result()
    assert list(rig.context.ensure_step_log().ambiguous_calls.step_names) == ["fresh"] * is_named


def test_key_replaces_the_arguments() -> None:
    @step(key=lambda order: order)
    async def pay(order: str, at: datetime) -> datetime:
        done.append(order)
        return at

    async def sell() -> datetime:
        at = await pay("o", datetime.now(UTC))
        await breaks_first("mail")
        return at

    runs = DurableTaskRig(sell)
    failed(runs)
    runs.result()
    assert done == ["o", "mail", "mail"]


@pytest.mark.parametrize("function", [lambda: 1, lambda x: x])
def test_function_without_a_stable_name_is_rejected(function: Callable[..., Any]) -> None:
    with pytest.raises(InvalidRequest, match="key="):
        step(function)


class Bank:
    @step
    async def pay(self, cents: int) -> int:
        done.append(cents)
        return cents


def test_same_method_of_two_objects_needs_a_key() -> None:
    async def sell() -> int:
        one, other = Bank(), Bank()
        return await one.pay(1) + await step(one.pay.function)(2) + await other.pay(1)  # type: ignore[call-arg,arg-type]

    outcome, body = DurableTaskRig(sell).run()
    assert outcome == FAIL
    assert "two objects" in body[0][1]
    assert done == [1, 2]


def test_same_name_in_two_modules_needs_a_key() -> None:
    def charge_there(order: str) -> None: ...

    charge_there.__qualname__, charge_there.__module__ = "charge_here", "bank"

    def sell() -> None:
        charge_here("a")
        with pytest.raises(InvalidRequest, match=r"two functions of the same name.*step\(key="):
            step(charge_there)("a")
        step(charge_there)("b")

    DurableTaskRig(sell, loop="thread").result()


def test_unserializable_argument_is_rejected_before_the_step_runs() -> None:
    @step(key="x")
    async def fine(thing: object) -> None:
        done.append("fine")

    async def sell() -> None:
        await fine(object())
        await step(uses)(object())

    outcome, body = DurableTaskRig(sell).run()
    assert outcome == FAIL
    assert "argument 'thing'" in body[0][1]
    assert "key=" in body[0][1]
    assert done == ["fine"]


async def uses(thing: Any) -> None:
    done.append("used")


# ---- Results -----------------------------------------------------------------------------------------


async def pair() -> tuple[int, Receipt]:
    return 1, Receipt("o", 1)


async def a_set() -> Any:
    return {frozenset({1}): object()}


def test_first_run_also_returns_the_deserialized_result() -> None:
    seen_lists: list[Any] = []

    @step(key="list")
    async def numbers() -> list[int]:
        seen_lists.append([1])
        return seen_lists[0]

    async def sell() -> None:
        own_numbers = await numbers()
        own_numbers.append(2)
        assert await step(pair)() == (1, Receipt("o", 1))

    DurableTaskRig(sell).result()
    assert seen_lists == [[1]]


async def a_lock() -> threading.Thread:
    done.append("ran")
    return threading.Thread()


def test_unserializable_result_type_is_rejected_before_the_step_runs() -> None:
    async def sell() -> None:
        await step(a_lock)()

    outcome, body = DurableTaskRig(sell).run()
    assert outcome == FAIL
    assert "the result of step a_lock" in body[0][1]
    assert done == []


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_unserializable_result_fails_the_task_permanently(loop: Loop) -> None:
    async def sell() -> None:
        await step(a_set)()

    outcome, body = DurableTaskRig(sell, loop=loop).run()
    assert outcome == FAIL
    assert body[1]  # The failure is permanent.
    assert "step a_set returned an invalid result" in body[0][1]


# ---- Errors ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_handled_error_is_replayed(loop: Loop) -> None:
    async def sell() -> str:
        try:
            await decline(7)
        except Declined as error:
            text = f"{error}: {error.code} {error.why}"
            await notify(text)
        await breaks_first("mail")
        return text

    runs = UncheckedRig(sell, loop=loop)
    failed(runs)
    assert runs.result() == "declined with 7: 7 no money"
    assert done == [7, "declined with 7: 7 no money", "mail", "mail"]
    assert [step.kind for step in runs.steps] == [Kind.ERROR, Kind.RESULT, Kind.RESULT]


def test_error_with_invalid_unicode_keeps_its_class() -> None:
    """File names can contain unpaired surrogates."""

    @step(key="opens")
    async def opens() -> None:
        raise FileNotFoundError(2, "not there", "\udcff")

    async def sell() -> str:
        try:
            await opens()
        except FileNotFoundError as error:
            reason = str(error.strerror)
        await breaks_first("mail")
        return reason

    runs = DurableTaskRig(sell)
    failed(runs)
    assert runs.result() == "not there"


def test_unhandled_error_is_not_recorded() -> None:
    async def sell() -> str:
        return await breaks_first("mail")

    runs = UncheckedRig(sell)
    failed(runs)
    assert runs.rows == []
    assert runs.result() == "mail"


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_branch_error_is_recorded_when_its_parent_continues(loop: Loop) -> None:
    async def both() -> None:
        if loop == "trio":
            async with trio.open_nursery() as nursery:
                nursery.start_soon(decline, 1)
        else:
            await asyncio.gather(decline(1))

    async def sell() -> None:
        try:
            await both()
        except Declined, ExceptionGroup:
            await notify("sorry")
        await breaks_first("mail")

    runs = DurableTaskRig(sell, loop=loop)
    failed(runs)
    runs.result()
    assert done == [1, "sorry", "mail", "mail"]


def test_branch_error_is_not_recorded_by_siblings() -> None:
    async def sell() -> None:
        async def one() -> None:
            await breaks_first("one")

        results = await asyncio.gather(one(), other(), return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result

    async def other() -> None:
        for text in "abc":
            await notify(text)
            await asyncio.sleep(0)

    runs = DurableTaskRig(sell, loop="asyncio")
    failed(runs)
    runs.result()
    assert done.count("one") == 2


@pytest.mark.parametrize("turns", range(6))
def test_branch_error_is_not_recorded_by_a_sibling_with_a_late_first_step(turns: int) -> None:
    async def sell() -> None:
        async def one(depth: int) -> None:
            await (asyncio.gather(one(depth - 1)) if depth else breaks_first("one"))

        async def other() -> None:
            while "one" not in done:
                await asyncio.sleep(0)
            for _ in range(turns):
                await asyncio.sleep(0)
            await notify("other")

        await notify("begins")
        await asyncio.gather(one(3), other())

    runs = DurableTaskRig(sell, loop="asyncio")
    failed(runs)
    runs.result()
    assert done.count("one") == 2


# ---- Threads -----------------------------------------------------------------------------------------


def test_step_created_in_a_task_works_in_any_thread() -> None:
    def sell() -> list[int]:
        with ThreadPoolExecutor(2) as pool:
            cents = [receipt.cents for receipt in pool.map(step(charge_here.function), ["a", "b", "c"])]
        if len(done) == 3:
            done.append("fails")
            raise OSError
        return cents

    runs = DurableTaskRig(sell, loop="thread")
    failed(runs)
    assert runs.result() == [500, 500, 500]
    assert len(done) == 4


def test_thread_error_is_recorded_once_reraised_outside() -> None:
    def fails(what: str) -> None:
        done.append(what)
        if done.count(what) == 1:
            raise OSError(what)

    def sell() -> None:
        pay = step(key=lambda what: what)(fails)
        with ThreadPoolExecutor(2) as pool:
            one = pool.submit(pay, "one")
            while not done:
                threading.Event().wait(0.001)
            charge_here("a")  # The task has not seen the error yet.
            one.result()

    runs = DurableTaskRig(sell, loop="thread")
    failed(runs)
    runs.result()
    assert done.count("one") == 2


# ---- Where steps are allowed -------------------------------------------------------------------------


def test_nested_step_is_a_plain_call() -> None:
    @step(key="outer")
    async def outer() -> int:
        return (await charge("o")).cents + charge_here("p").cents

    async def sell() -> int:
        return await outer()

    runs = DurableTaskRig(sell)
    assert runs.result() == 1000
    assert len(runs.steps) == 1


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_sync_step_in_an_async_task_is_rejected(loop: Loop) -> None:
    async def sell() -> None:
        with pytest.raises(InvalidState, match="to_thread"):
            charge_here("o")

    DurableTaskRig(sell, loop=loop).result()


@pytest.mark.parametrize("is_of_test", [False, True])
def test_step_in_a_django_transaction_is_rejected(monkeypatch: pytest.MonkeyPatch, is_of_test: bool) -> None:
    """The transaction that Django's TestCase opens is allowed."""
    connection = SimpleNamespace(connection=None, atomic_blocks=[SimpleNamespace(_from_testcase=is_of_test)])
    connections = SimpleNamespace(all=lambda initialized_only: [connection])
    _import_django(monkeypatch, connections, is_configured=True)

    def sell() -> None:
        charge_here("o")

    outcome, body = DurableTaskRig(sell, loop="thread").run()
    assert outcome == (COMPLETE if is_of_test else FAIL), body
    assert bool(done) is is_of_test


def test_unconfigured_django_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    _import_django(monkeypatch, None, is_configured=False)
    assert DurableTaskRig(lambda: charge_here("o").cents, loop="thread").run()[0] == COMPLETE


def _import_django(monkeypatch: pytest.MonkeyPatch, connections: Any, *, is_configured: bool) -> None:
    settings = SimpleNamespace(configured=is_configured)
    monkeypatch.setitem(sys.modules, "django", SimpleNamespace())
    monkeypatch.setitem(sys.modules, "django.db", SimpleNamespace(connections=connections))
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=settings))


def test_step_outside_a_worker_is_a_plain_call() -> None:
    assert charge_here("o") == Receipt("o", 500)
    assert trio.run(charge, "o") == Receipt("o", 500)
    assert done[0][1] != done[1][1]


def test_leftover_branch_starts_no_step_after_the_task_ends() -> None:
    @step(key="slow")
    async def slow() -> None:
        for _ in range(9):
            await asyncio.sleep(0)
        done.append("slow")

    async def late() -> None:
        await slow()
        await charge("b")

    async def sell() -> None:
        await asyncio.gather(late(), breaks_first("now"))

    runs = UncheckedRig(sell, loop="asyncio")
    failed(runs)
    assert done == ["now", "slow"]
    assert [step.name for step in runs.steps] == [slow.identity.name]


def test_step_waiting_for_a_flush_does_not_start_after_the_task_ends() -> None:
    class Late(DurableTaskRig):
        """A broker that replies only after the task function has failed."""

        def append_steps(self, *args: Any) -> None:
            answer = partial(super().append_steps, *args)
            for _ in range(9):
                answer = partial(asyncio.get_running_loop().call_soon, answer)
            answer()

    async def fails() -> None:
        raise OSError

    async def sell() -> None:
        await notify("a")
        await asyncio.gather(notify("b"), fails())

    runs = Late(sell, loop="asyncio")
    failed(runs)
    assert done == ["a"]


@pytest.mark.parametrize(("error", "is_permanent"), [(InternalError("a bug"), False), (InvalidRequest("no"), True)])
def test_broker_error_costs_one_attempt(error: TqError, is_permanent: bool) -> None:
    class Refused(DurableTaskRig):
        def append_steps(self, _context: Any, _number: int, _rows: Any, done: WriteCallback) -> None:
            done(error)

    async def sell() -> None:
        await notify("a")

    outcome, body = Refused(sell).run()
    assert (outcome, body[1]) == (FAIL, is_permanent)
    assert str(error) in body[0][1]


# ---- Attempt counting --------------------------------------------------------------------------------


def test_progress_resets_the_attempt_count() -> None:
    async def sell() -> None:
        await breaks_first("a")
        await breaks_first("b")
        await breaks_first("c")

    runs = UncheckedRig(sell)
    for _ in range(3):
        failed(runs)
    assert runs.run()[0] == COMPLETE
    assert runs.progress_flags == [True, True, True]


def test_changing_arguments_do_not_count_as_progress() -> None:
    async def sell() -> None:
        await charge(str(uuid.uuid4()))
        raise OSError

    runs = UncheckedRig(sell)
    for _ in range(4):
        failed(runs)
    assert not any(runs.progress_flags)


def test_unused_steps_are_logged() -> None:
    async def sell() -> None:
        await charge(str(uuid.uuid4()))
        await breaks_first("mail")

    runs = UncheckedRig(sell)
    failed(runs)
    with structlog.testing.capture_logs() as logs:
        runs.result()
    assert [one["steps"] for one in logs] == [["charge"]]


def test_new_code_that_drops_a_step_still_makes_progress() -> None:
    async def sell() -> None:
        if len(done) < 2:
            await charge("old")
        await breaks_first("a")
        await breaks_first("b")

    runs = UncheckedRig(sell)
    failed(runs)
    failed(runs)
    runs.result()
    assert [step.kind for step in runs.steps] == [Kind.RESULT, Kind.RESULT, Kind.PASSED, Kind.RESULT]
    assert runs.progress_flags == [False, False, False, True]


def test_recursive_step_adds_one_frame_to_each_level() -> None:
    @step(name="count_frames")
    def count_frames(levels: int) -> int:
        return count_frames(levels - 1) if levels else len(traceback.extract_stack())

    assert count_frames(10) - count_frames(0) == 2 * 10
