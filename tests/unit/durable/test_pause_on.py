"""``pause_on``: a saga charges, sleeps, and wakes during a bad deploy that is fixed later."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import anyio
import pytest

from tests.support.explanations import list_queue_problems
from tq import App, Fatal, InvalidState, Retry, Snooze, Workflow, current, group, sleep, step
from tq.cli.output.render import to_json
from tq.diagnosis.tasks import suggest_next_steps
from tq.errors import ConfigError
from tq.testing import assert_replays, memory_broker

HOUR = 3600
BUGS = ["before-history", "body", "step", "tries", "except", "finally", "child", "step-result", "result", "signature"]
BRANCHES = ["gather", "group-step", "group-body", "nursery-step", "nursery-body"]


class Shop:
    """The releases of one saga. ``case`` is the location of the bug, or of the deliberate failure."""

    def __init__(self, broker: Any, case: str, error: Exception | None = None, **options: Any) -> None:
        self.broker, self.case, self.error = broker, case, error or NameError("amuont")
        self.options = {"pause_on": Exception, **options}
        self.effects: list[str] = []
        self.step_ids: list[str] = []
        app = self.build(is_bad=False)
        self._worker = broker.run(app)
        self.saga = app.tasks["saga"]

    def deploy(self, *, is_bad: bool) -> None:
        self._worker.stop()
        self._worker = self.broker.run(self.build(is_bad=is_bad))

    def build(self, *, is_bad: bool) -> App:
        app, case, effects = App(), self.case, self.effects
        never = app.signal("never")

        def bug(*cases: str) -> None:
            if is_bad and case in cases:
                raise self.error.with_traceback(None)

        @app.task(name="refund")
        def refund() -> None:
            effects.append("refund")

        @step(name="charge", undo=refund)
        def charge() -> None:
            effects.append("charge")

        @step(name="ship", retry=Retry(max_attempts=3) if case == "tries" else None)
        def ship() -> Any:
            self.step_ids.append(current().step_id)
            bug("step", "tries", "except", "finally")
            if is_bad and case == "step-result":
                return object()
            return effects.append("ship")

        @app.durable_task(name="child", pause_on=NameError)
        def child() -> int:
            bug("child")
            return 1

        def saga(account: str) -> int:
            bug("before-history")
            charge()
            sleep(HOUR)
            bug("body")
            if case == "child":
                child.task().result()
            if case == "wait-timeout":
                never.receive(timeout=60)
            try:
                ship()
            except Exception:
                if case != "except":
                    raise
            finally:
                if case == "finally":
                    sleep(1)
            return None if is_bad and case == "result" else 1

        def renamed(acount: str) -> int:
            return saga(acount)

        @step(name="work")
        async def work(name: str, seconds: int = 0) -> None:
            await anyio.sleep(seconds)
            if name == "ship":
                bug("gather", "group-step", "nursery-step")
            effects.append(name)

        async def branch() -> None:
            await sleep(1)
            bug("group-body", "nursery-body")
            await work("ship")

        async def branches(account: str) -> None:
            await work("charge")
            await sleep(HOUR)
            if case == "gather":
                await asyncio.gather(branch(), work("pack", 3))
            else:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(branch)
                    tasks.start_soon(work, "pack", 3)

        function = branches if case in BRANCHES else renamed if is_bad and case == "signature" else saga
        runtime = {"runtime": "trio"} if "nursery" in case else {}
        app.durable_task(name="saga", **self.options, **runtime)(function)
        return app


@contextmanager
def bad_deploy(case: str, error: Exception | None = None, **options: Any) -> Iterator[tuple[Shop, Any]]:
    """Yield a shop and its saga, ten minutes after the saga has woken."""
    with memory_broker() as broker:
        shop = Shop(broker, case, error, **options)
        handle = shop.saga.submit("ana")
        broker.advance(60)
        shop.deploy(is_bad=True)
        broker.advance(HOUR + 600)
        yield shop, handle


@pytest.mark.parametrize("case", BUGS + BRANCHES)
def test_bug_pauses_until_it_is_fixed(case: str) -> None:
    with bad_deploy(case) as (shop, handle):
        (paused,) = shop.broker.client.durable_tasks("paused").tasks
        # Each new record would restart the count of tries.
        assert (paused.divergence.cause, paused.divergence.tries > 4) == ("error", True)
        shop.deploy(is_bad=False)
        handle.result()
    assert sorted(shop.effects) == ["charge", *["pack"] * (case in BRANCHES), "ship"]
    assert len(set(shop.step_ids)) <= 1


def test_step_uses_its_tries_once() -> None:
    with bad_deploy("tries") as (shop, handle):
        assert len(shop.step_ids) == 2 + handle.status().divergence.tries


@pytest.mark.parametrize(
    ("case", "error", "options"),
    [
        ("step", Fatal("declined"), {}),
        ("body", Fatal("declined"), {}),
        ("body", ExceptionGroup("both", [NameError(), Fatal("declined")]), {}),
        ("child", Fatal("declined"), {}),
        ("step", None, {"give_up_on": NameError}),
        ("step", ConnectionError(), {"pause_on": NameError, "retry": Retry(max_attempts=5)}),
        ("step", KeyError(), {"pause_on": lambda error: False, "retry": Retry(max_attempts=5)}),
        ("wait-timeout", None, {}),
        ("body", None, {"deadline": HOUR + 300}),
    ],
)
def test_other_failures_are_compensated(case: str, error: Exception | None, options: dict[str, Any]) -> None:
    with bad_deploy(case, error, **options) as (shop, handle):
        assert (handle.status().state, shop.effects[-1]) == ("dead", "refund")


@pytest.mark.parametrize("options", [{"retry_on": ConnectionError}, {"pause_on": lambda error: error.status}], ids=list)
def test_pause_wins_over_retry_on_and_a_broken_predicate(options: dict[str, Any]) -> None:
    with bad_deploy("step", **options) as (_shop, handle):
        assert handle.status().divergence.cause == "error"


@pytest.mark.parametrize("error", [Snooze(60), Retry.after(HOUR)], ids=repr)
def test_requested_delay_is_not_a_pause(error: Exception) -> None:
    with bad_deploy("step", error) as (_shop, handle):
        assert (handle.status().state, handle.status().divergence) == ("scheduled", None)


def test_cancellation_compensates_a_paused_task() -> None:
    with bad_deploy("step") as (shop, handle):
        assert (handle.cancel(wait=60), shop.effects) == ("cancelled", ["charge", "refund"])


def test_callers_invalid_arguments_do_not_pause() -> None:
    with memory_broker() as broker:
        Shop(broker, "none")
        submitted = broker.client.submit("saga", b'{"acount": "ana"}', content_type="application/json")
        broker.advance(48 * HOUR)
        assert broker.client.get(submitted.id).state == "dead"


def test_unfit_result_of_a_returned_workflow_pauses() -> None:
    def build(result: Any) -> App:
        app = App()

        @app.task(name="child")
        def child() -> Any:
            return 1

        def parent():
            sleep(1)
            return group([child.options(delay=HOUR).task()])

        parent.__annotations__["return"] = Workflow[list[result]]
        app.durable_task(name="parent", pause_on=NameError)(parent)
        return app

    with memory_broker() as broker:
        worker = broker.run(app := build(int))
        handle = app.tasks["parent"].submit()
        broker.advance(60)
        worker.stop()
        worker = broker.run(build(dict[str, str]))
        broker.advance(2 * HOUR)
        assert handle.status().divergence.cause == "unreadable-input"
        worker.stop()
        broker.run(app)
        assert handle.result() == [1]


@pytest.mark.parametrize(("case", "name"), [("before-history", "saga"), ("step", "ship")])
def test_operator_sees_the_error(case: str, name: str) -> None:
    with bad_deploy(case) as (shop, handle):
        client, explanation = shop.broker.client, handle.explain()
        (problem,) = list_queue_problems(client.queues()[0], None)
        assert (problem.code, problem.urgency, problem.count) == ("error_pause", "now", 1)
        assert f"{name} raised NameError at test_pause_on.py:" in problem.text
        assert handle.status().divergence.detail.endswith(": amuont")
        text = " ".join([explanation.why, *suggest_next_steps(to_json(explanation.facts))])
        assert "amuont" in text
        assert "history" not in text
        with pytest.raises(InvalidState):
            client.resolve(handle.id, "skip")
        shop.deploy(is_bad=False)
        client.resolve(handle.id, "retry")
        assert handle.result(timeout=5) == 1
        assert list_queue_problems(client.queues()[0], None) == []


def test_deploy_check_reports_the_error() -> None:
    with bad_deploy("before-history") as (shop, handle):
        history = shop.broker.client.export_history(handle.id)
    assert_replays(shop.build(is_bad=False), history)
    with pytest.raises(AssertionError, match="`saga` raised NameError"):
        assert_replays(shop.build(is_bad=True), history)


def test_invalid_option_is_rejected() -> None:
    with pytest.raises(ConfigError, match="pause_on"):
        App().durable_task(name="saga", pause_on="NameError")(lambda: None)


@pytest.mark.parametrize("pauses", [1, 2])
@pytest.mark.parametrize(("outages", "expected"), [(1, "charged"), (2, "charged"), (3, "cancelled")])
def test_step_has_all_of_its_tries_after_a_pause(pauses: int, outages: int, expected: str) -> None:
    app = App()
    errors = ([NameError] * 5 + [ConnectionError]) * pauses + [ConnectionError] * (outages - 1)

    @step(name="charge", retry=Retry(max_attempts=3))
    def charge() -> str:
        if errors:
            raise errors.pop(0)
        return "charged"

    @app.durable_task(name="renew", pause_on=NameError)
    def renew() -> str:
        try:
            return charge()
        except ConnectionError:
            return "cancelled"

    with memory_broker() as broker:
        broker.run(app)
        assert (renew.submit().result(timeout=36_000), errors) == (expected, [])
