"""Each resolution of a pause works with each kind of operation, or is visibly not applied."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from typing import Any

import pytest

from tq import App, Fatal, Retry, first, group, sleep, step
from tq.testing import memory_broker


class Release:
    """One version of an app, whose task calls ``body``, sleeps, and then fails, which starts its compensations."""

    def __init__(self, body: Callable[[Release], Any], effects: list[Any]) -> None:
        self.app = app = App()
        self.a, self.b = app.signal("a", int), app.signal("b", int)
        self.is_up = True

        def unbook(n: int) -> None:
            effects.append(("undo", n))

        def book(n: int) -> int:
            if not self.is_up:
                raise ConnectionError
            effects.append(("do", n))
            return n

        undo = app.task(name="unbook")(unbook)
        self.child = app.task(name="child")(book)
        self.undone_child = self.child.options(undo=undo)
        retry = Retry(backoff_base=100)
        self.step = step(name="book", undo=undo, retry=retry)(book)
        self.keyed_step = step(name="book", key="order", undo=undo, retry=retry)(book)

        @app.durable_task(name="main")
        def main() -> None:
            value = body(self)
            sleep(100)
            effects.append(("value", value))
            raise Fatal("the end")

        self.main = main


class Deployment:
    """A task that has started under one release, and has woken up under the next."""

    def __init__(self, broker: Any, old: Callable[[Release], Any], new: Callable[[Release], Any]) -> None:
        self.effects: list[Any] = []
        self._broker = broker
        before = Release(old, self.effects)
        worker = broker.run(before.app)
        self.handle = before.main.submit()
        before.a.send(self.handle, 1)
        broker.advance(30)
        worker.stop()
        broker.run(Release(new, self.effects).app)
        broker.advance(150)

    def resolve(self, *actions: str) -> list[Any]:
        """Apply these resolutions in turn, and return all effects so far."""
        for action in actions:
            self._broker.client.resolve(self.handle.id, action, allow_repeat=True)
            self._broker.advance(14)
        self._broker.advance(150)
        return self.effects


@contextmanager
def deploy(old: Callable[[Release], Any], new: Callable[[Release], Any]) -> Iterator[Deployment]:
    with memory_broker() as broker:
        yield Deployment(broker, old, new)


CALLS: dict[str, Callable[[Release, int], Any]] = {
    "step": lambda r, n: r.step(n),
    "child": lambda r, n: r.child.task(n).result(),
    "child with undo": lambda r, n: r.undone_child.task(n).result(),
    "submission with undo": lambda r, n: r.undone_child.submit(n).result(),
    "group": lambda r, n: group([r.undone_child.task(n)]).result()[0],
    "first": lambda r, n: first(r.child.task(n), 20).value,
}


@pytest.mark.parametrize("kind", CALLS)
def test_use_recorded_reuses_the_result_and_its_compensation(kind: str) -> None:
    with deploy(lambda r: CALLS[kind](r, 1), lambda r: CALLS[kind](r, 2)) as task:
        undos = [] if kind in ("child", "first") else [("undo", 1)]
        assert task.resolve("use-recorded") == [("do", 1), ("value", 1), *undos]


def in_threads(*functions: Callable[[], Any]) -> list[Any]:
    with ThreadPoolExecutor(len(functions)) as pool:
        return [job.result() for job in [pool.submit(copy_context().run, function) for function in functions]]


def test_use_recorded_does_not_guess_between_threads() -> None:
    def body(offset: int) -> Callable[[Release], Any]:
        return lambda r: in_threads(lambda: r.step(1 + offset), lambda: r.step(2 + offset))

    with deploy(body(0), body(10)) as task:
        assert sorted(task.resolve("use-recorded")) == [("do", 1), ("do", 2)]
        assert "several threads" in task.handle.status().divergence.message


def test_use_recorded_finds_the_thread_by_its_previous_step() -> None:
    def body(offset: int) -> Callable[[Release], Any]:
        return lambda r: in_threads(lambda: r.step(r.step(1) + offset), lambda: r.step(r.step(2) + offset))

    with deploy(body(10), body(20)) as task:
        assert ("value", [11, 12]) in task.resolve("use-recorded", "use-recorded")


@pytest.mark.parametrize("kind", ["step", "child with undo"])
def test_run_new_runs_an_inserted_call_once(kind: str) -> None:
    with deploy(lambda r: r.a.receive(), lambda r: CALLS[kind](r, 2) + r.a.receive()) as task:
        assert task.resolve("run-new") == [("do", 2), ("value", 3), ("undo", 2)]


def test_waits_in_inserted_code_do_not_use_up_attempts() -> None:
    with deploy(lambda r: r.step(1), lambda r: [*(sleep(10) for _ in range(8)), r.step(1)][-1]) as task:
        while task.handle.status().divergence:
            task.resolve("run-new")
        assert task.effects == [("do", 1), ("value", 1), ("undo", 1)]


@pytest.mark.parametrize("kind", ["step", "child with undo"])
def test_skip_keeps_the_compensation_of_a_removed_call(kind: str) -> None:
    with deploy(lambda r: (r.a.receive(), CALLS[kind](r, 1))[0], lambda r: r.a.receive()) as task:
        while task.handle.status().divergence:
            task.resolve("skip")
        assert task.effects == [("do", 1), ("value", 1), ("undo", 1)]


@pytest.mark.parametrize(
    ("old", "new", "winner"),
    [
        (lambda r: first(r.b, 10), lambda r: first(r.b, r.a, 10), (2, None)),
        (lambda r: first(r.b, 10), lambda r: first(20), (0, None)),
        (lambda r: first(r.a, 10), lambda r: first(10, r.b, r.a), (2, 1)),
    ],
)
def test_use_recorded_keeps_the_winner_of_a_race(old: Any, new: Any, winner: Any) -> None:
    with deploy(old, new) as task:
        assert task.resolve("use-recorded") == [("value", winner)]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (lambda r: first(r.a, 10), lambda r: first(r.b, 10)),
        (lambda r: r.step(1), lambda r: r.b.receive()),
        (lambda r: r.step(1), lambda r: first(r.b, 10)),
        (lambda r: sleep(1), lambda r: r.child.task(2).result()),
    ],
)
def test_use_recorded_does_not_invent_an_outcome(old: Any, new: Any) -> None:
    with deploy(old, new) as task:
        before = list(task.effects)
        assert task.resolve("use-recorded") == before
        assert "use-recorded" in task.handle.status().divergence.detail


def test_race_without_its_winner_can_run_as_new() -> None:
    with deploy(lambda r: first(r.b, 10), lambda r: first(r.a)) as task:
        assert task.resolve("use-recorded", "run-new", "run-new", "skip") == [("value", (0, 1))]


@pytest.mark.parametrize("name", ["step", "keyed_step"])
@pytest.mark.parametrize("amount", [1, 2])
def test_unfinished_step_is_compensated_for_each_set_of_arguments(name: str, amount: int) -> None:
    def old(release: Release) -> Any:
        release.is_up = False
        return getattr(release, name)(1)

    with deploy(old, lambda r: getattr(r, name)(amount)) as task:
        effects = task.resolve(*["use-recorded"] * (name == "step" and amount == 2))
        assert effects == [("do", amount), ("value", amount), *[("undo", n) for n in range(amount, 0, -1)]]
