"""Steps: what a function has done is not done again, whatever became of the run that did it."""

from __future__ import annotations

import asyncio
import sys
import threading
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

from tests.unit.app.steps_rig import DurableTaskRig, Loop
from tq import current
from tq.app.durable.step import step
from tq.errors import InternalError, InvalidRequest, InvalidState, TqError
from tq.model import cbor, step_record
from tq.model.enums import COMPLETE, FAIL, SNOOZE
from tq.model.step_record import Kind
from tq.worker.durable.writer import WriteCallback

done: list[Any] = []
"""What the steps of a test have done."""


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
async def tell(text: str) -> None:
    done.append(text)


@step
async def breaks_first(what: str) -> str:
    done.append(what)
    if done.count(what) == 1:
        raise OSError(5, "broken")
    return what


def failed(runs: DurableTaskRig) -> str:
    """Type of the error of a run."""
    outcome, body = runs.run()
    assert outcome == FAIL
    return str(body[0][0])


# ---- what runs again -----------------------------------------------------------------------------------


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_a_step_is_not_run_again_after_a_failure(loop: Loop) -> None:
    async def sell(order: str) -> str:
        receipt = await charge(order)
        assert receipt == Receipt("o", 500)
        return await breaks_first("mail") + receipt.order

    runs = DurableTaskRig(sell, "o", loop=loop)
    assert failed(runs) == "OSError"
    assert runs.result() == "mailo"
    assert [name for name, *_ in done] == ["o", "m", "m"]


def test_a_plain_function_has_steps_too() -> None:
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


def test_a_step_that_is_tried_again_has_the_same_id() -> None:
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
    assert runs.result() == str(uuid.UUID(bytes=bytes(15) + b"t"))  # outside of steps: the task's
    assert done[0] == done[1] != str(uuid.UUID(bytes=bytes(15) + b"t"))


def test_a_run_knows_whether_it_only_passes_what_was_done() -> None:
    async def sell() -> list[bool]:
        seen = [current().is_rerun]
        await charge("o")
        seen.append(current().is_rerun)
        await breaks_first("mail")
        return [*seen, current().is_rerun]

    runs = DurableTaskRig(sell)
    failed(runs)
    assert runs.result() == [True, False, False]


def test_all_that_was_submitted_before_the_first_step_is_remembered() -> None:
    """As many as a task can remember."""

    def sell() -> None:
        for number in range(1_100):
            current().has_submitted(("add", number.to_bytes(16), [number.to_bytes(16)]))
        charge_here("o")

    runs = DurableTaskRig(sell, loop="thread")
    runs.result()
    assert [step.ids[0] for step in runs.steps if step.kind is Kind.TASKS] == [n.to_bytes(16) for n in range(1_100)]


@pytest.mark.parametrize("loop", ["trio", "thread"])
def test_what_a_later_version_has_remembered_is_left_to_its_workers(loop: Loop) -> None:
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


# ---- how a step is known -------------------------------------------------------------------------------


def test_arguments_that_equal_their_defaults_do_not_count() -> None:
    async def sell(is_new: bool) -> None:
        await (charge(cents=500, order="o") if done else charge("o"))
        await breaks_first("mail")

    runs = DurableTaskRig(sell, True)
    failed(runs)
    runs.result()
    assert len(done) == 3


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_steps_may_come_in_another_order(loop: Loop) -> None:
    async def sell() -> list[int]:
        orders = [("a", 1), ("b", 2), ("c", 3)]
        if done:
            orders.reverse()
        cents = sorted([(await charge(*order)).cents for order in orders])
        await breaks_first("mail")
        return cents

    runs = DurableTaskRig(sell, loop=loop)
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


def test_steps_without_arguments_are_known_by_the_one_before_in_their_branch() -> None:
    """Else parallel branches would swap their ids after a crash."""

    async def pay(order: str, wait: float) -> list[str]:
        await tell(order)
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
def test_results_that_parallel_branches_may_swap_are_named(way: Any, function: Any, calls: Any, is_named: bool) -> None:
    async def sell() -> None:
        await way(function, *calls)

    with structlog.testing.capture_logs() as logs:
        DurableTaskRig(sell, loop="trio" if way is on_trio else "asyncio").result()
    assert [line["step"] for line in logs] == ["fresh"] * is_named


def test_a_key_replaces_the_arguments() -> None:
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
def test_what_no_later_run_could_know_is_refused(function: Callable[..., Any]) -> None:
    with pytest.raises(InvalidRequest, match="key="):
        step(function)


class Bank:
    @step
    async def pay(self, cents: int) -> int:
        done.append(cents)
        return cents


def test_a_method_of_two_objects_needs_a_key() -> None:
    async def sell() -> int:
        one, other = Bank(), Bank()
        return await one.pay(1) + await step(one.pay.function)(2) + await other.pay(1)  # type: ignore[call-arg,arg-type]

    outcome, body = DurableTaskRig(sell).run()
    assert outcome == FAIL
    assert "two objects" in body[0][1]
    assert done == [1, 2]


def test_functions_of_one_name_in_two_modules_need_a_key() -> None:
    def charge_there(order: str) -> None: ...

    charge_there.__qualname__, charge_there.__module__ = "charge_here", "bank"

    def sell() -> None:
        charge_here("a")
        with pytest.raises(InvalidRequest, match=r"two functions of the same name.*step\(key="):
            step(charge_there)("a")
        step(charge_there)("b")

    DurableTaskRig(sell, loop="thread").result()


def test_an_argument_that_cannot_be_carried_is_refused_before_the_step() -> None:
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


# ---- results -------------------------------------------------------------------------------------------


async def pair() -> tuple[int, Receipt]:
    return 1, Receipt("o", 1)


async def a_set() -> Any:
    return {frozenset({1}): object()}


def test_results_pass_through_the_codec_the_first_time_too() -> None:
    kept: list[Any] = []

    @step(key="list")
    async def numbers() -> list[int]:
        kept.append([1])
        return kept[0]

    async def sell() -> None:
        mine = await numbers()
        mine.append(2)
        assert await step(pair)() == (1, Receipt("o", 1))

    DurableTaskRig(sell).result()
    assert kept == [[1]]


async def a_lock() -> threading.Thread:
    done.append("ran")
    return threading.Thread()


def test_a_type_that_cannot_be_carried_is_refused_before_the_step() -> None:
    async def sell() -> None:
        await step(a_lock)()

    outcome, body = DurableTaskRig(sell).run()
    assert outcome == FAIL
    assert "the result of step a_lock" in body[0][1]
    assert done == []


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_a_result_that_cannot_be_remembered_ends_the_task(loop: Loop) -> None:
    async def sell() -> None:
        await step(a_set)()

    outcome, body = DurableTaskRig(sell, loop=loop).run()
    assert outcome == FAIL
    assert body[1]  # for good
    assert "step a_set returned an invalid result" in body[0][1]


# ---- errors --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_an_error_that_the_function_has_seen_is_raised_again(loop: Loop) -> None:
    async def sell() -> str:
        try:
            await decline(7)
        except Declined as error:
            text = f"{error}: {error.code} {error.why}"
            await tell(text)
        await breaks_first("mail")
        return text

    runs = DurableTaskRig(sell, loop=loop)
    failed(runs)
    assert runs.result() == "declined with 7: 7 no money"
    assert done == [7, "declined with 7: 7 no money", "mail", "mail"]
    assert [step.kind for step in runs.steps] == [Kind.ERROR, Kind.RESULT, Kind.RESULT]


def test_an_error_that_no_text_can_carry_is_still_that_error() -> None:
    """Names of files may be none."""

    @step(key="opens")
    async def opens() -> None:
        raise FileNotFoundError(2, "not there", "\udcff")

    async def sell() -> str:
        try:
            await opens()
        except FileNotFoundError as error:
            found = str(error.strerror)
        await breaks_first("mail")
        return found

    runs = DurableTaskRig(sell)
    failed(runs)
    assert runs.result() == "not there"


def test_an_error_that_ends_the_attempt_is_not_remembered() -> None:
    async def sell() -> str:
        return await breaks_first("mail")

    runs = DurableTaskRig(sell)
    failed(runs)
    assert runs.rows == []
    assert runs.result() == "mail"


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_an_error_of_a_branch_is_remembered_when_its_parent_goes_on(loop: Loop) -> None:
    async def both() -> None:
        if loop == "trio":
            async with trio.open_nursery() as nursery:
                nursery.start_soon(decline, 1)
        else:
            await asyncio.gather(decline(1))

    async def sell() -> None:
        try:
            await both()
        except (Declined, ExceptionGroup):
            await tell("sorry")
        await breaks_first("mail")

    runs = DurableTaskRig(sell, loop=loop)
    failed(runs)
    runs.result()
    assert done == [1, "sorry", "mail", "mail"]


def test_an_error_that_only_a_branch_has_seen_is_not_remembered_by_others() -> None:
    async def sell() -> None:
        async def one() -> None:
            await breaks_first("one")

        results = await asyncio.gather(one(), other(), return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result

    async def other() -> None:
        for text in "abc":
            await tell(text)
            await asyncio.sleep(0)

    runs = DurableTaskRig(sell, loop="asyncio")
    failed(runs)
    runs.result()
    assert done.count("one") == 2


@pytest.mark.parametrize("turns", range(6))
def test_nor_by_one_that_was_begun_before_and_has_its_first_step_after_it(turns: int) -> None:
    async def sell() -> None:
        async def one(depth: int) -> None:
            await (asyncio.gather(one(depth - 1)) if depth else breaks_first("one"))

        async def other() -> None:
            while "one" not in done:
                await asyncio.sleep(0)
            for _ in range(turns):
                await asyncio.sleep(0)
            await tell("other")

        await tell("begins")
        await asyncio.gather(one(3), other())

    runs = DurableTaskRig(sell, loop="asyncio")
    failed(runs)
    runs.result()
    assert done.count("one") == 2


# ---- threads -------------------------------------------------------------------------------------------


def test_a_step_that_the_function_made_knows_its_task_in_any_thread() -> None:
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


def test_an_error_in_a_thread_is_remembered_once_it_was_seen_outside() -> None:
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
            charge_here("a")  # has not looked at it yet
            one.result()

    runs = DurableTaskRig(sell, loop="thread")
    failed(runs)
    runs.result()
    assert done.count("one") == 2


# ---- where steps may stand -----------------------------------------------------------------------------


def test_a_step_within_a_step_is_a_plain_call() -> None:
    @step(key="outer")
    async def outer() -> int:
        return (await charge("o")).cents + charge_here("p").cents

    async def sell() -> int:
        return await outer()

    runs = DurableTaskRig(sell)
    assert runs.result() == 1000
    assert len(runs.rows) == 1


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_a_plain_function_as_a_step_of_a_coroutine_is_refused(loop: Loop) -> None:
    async def sell() -> None:
        with pytest.raises(InvalidState, match="to_thread"):
            charge_here("o")

    DurableTaskRig(sell, loop=loop).result()


@pytest.mark.parametrize("is_of_test", [False, True])
def test_a_step_within_a_transaction_of_django_is_refused(monkeypatch: pytest.MonkeyPatch, is_of_test: bool) -> None:
    """But for the one that a TestCase is in."""
    connection = SimpleNamespace(atomic_blocks=[SimpleNamespace(_from_testcase=is_of_test)])
    connections = SimpleNamespace(all=lambda initialized_only: [connection])
    _import_django(monkeypatch, connections, is_configured=True)

    def sell() -> None:
        charge_here("o")

    outcome, body = DurableTaskRig(sell, loop="thread").run()
    assert outcome == (COMPLETE if is_of_test else FAIL), body
    assert bool(done) is is_of_test


def test_a_django_that_is_imported_and_not_configured_has_no_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    _import_django(monkeypatch, None, is_configured=False)
    assert DurableTaskRig(lambda: charge_here("o").cents, loop="thread").run()[0] == COMPLETE


def _import_django(monkeypatch: pytest.MonkeyPatch, connections: Any, *, is_configured: bool) -> None:
    settings = SimpleNamespace(configured=is_configured)
    monkeypatch.setitem(sys.modules, "django.db", SimpleNamespace(connections=connections))
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=settings))


def test_outside_of_a_worker_a_step_is_its_function() -> None:
    assert charge_here("o") == Receipt("o", 500)
    assert trio.run(charge, "o") == Receipt("o", 500)
    assert done[0][1] != done[1][1]


def test_what_goes_on_when_its_function_has_ended_begins_nothing() -> None:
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

    runs = DurableTaskRig(sell, loop="asyncio")
    failed(runs)
    assert done == ["now", "slow"]
    assert [step.name for step in runs.steps] == [slow.identity.name]


def test_a_step_that_waits_for_the_broker_when_its_function_ends_does_not_begin() -> None:
    class Late(DurableTaskRig):
        """The broker answers when the function has failed."""

        def append_steps(self, *args: Any) -> None:
            answer = partial(super().append_steps, *args)
            for _ in range(9):
                answer = partial(asyncio.get_running_loop().call_soon, answer)
            answer()

    async def fails() -> None:
        raise OSError

    async def sell() -> None:
        await tell("a")
        await asyncio.gather(tell("b"), fails())

    runs = Late(sell, loop="asyncio")
    failed(runs)
    assert done == ["a"]


@pytest.mark.parametrize(("error", "is_permanent"), [(InternalError("a bug"), False), (InvalidRequest("no"), True)])
def test_a_fault_of_the_broker_costs_one_attempt(error: TqError, is_permanent: bool) -> None:
    class Refused(DurableTaskRig):
        def append_steps(self, _context: Any, _number: int, _rows: Any, done: WriteCallback) -> None:
            done(error)

    async def sell() -> None:
        await tell("a")

    outcome, body = Refused(sell).run()
    assert (outcome, body[1]) == (FAIL, is_permanent)
    assert str(error) in body[0][1]


# ---- attempts ------------------------------------------------------------------------------------------


def test_attempts_are_counted_anew_when_a_run_came_further() -> None:
    async def sell() -> None:
        await breaks_first("a")
        await breaks_first("b")
        await breaks_first("c")

    runs = DurableTaskRig(sell)
    for _ in range(3):
        failed(runs)
    assert runs.run()[0] == COMPLETE
    assert runs.progress_flags == [True, True, True]


def test_a_run_with_other_arguments_each_time_came_no_further() -> None:
    async def sell() -> None:
        await charge(str(uuid.uuid4()))
        raise OSError

    runs = DurableTaskRig(sell)
    for _ in range(4):
        failed(runs)
    assert not any(runs.progress_flags)


def test_the_log_names_steps_that_were_done_in_vain() -> None:
    async def sell() -> None:
        await charge(str(uuid.uuid4()))
        await breaks_first("mail")

    runs = DurableTaskRig(sell)
    failed(runs)
    with structlog.testing.capture_logs() as logs:
        runs.result()
    assert [one["steps"] for one in logs] == [["charge"]]


def test_new_code_that_drops_a_step_still_comes_further() -> None:
    async def sell() -> None:
        if len(done) < 2:
            await charge("old")
        await breaks_first("a")
        await breaks_first("b")

    runs = DurableTaskRig(sell)
    failed(runs)
    failed(runs)
    runs.result()
    assert [step.kind for step in runs.steps] == [Kind.RESULT, Kind.RESULT, Kind.PASSED, Kind.RESULT]
    assert runs.progress_flags == [False, False, False, True]
