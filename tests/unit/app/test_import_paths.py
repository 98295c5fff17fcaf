"""Apps, tasks and handles keep their identity when they are copied or sent to another process."""

import copy
import pickle
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from decimal import Decimal
from multiprocessing import get_context
from typing import Any

import pytest

from tests.unit.app.shapes import Item
from tq import App, RemoteError, TaskFailed, TaskHandle
from tq.client.models import Submitted
from tq.errors import Conflict

app = App()


@app.task(queue="a", tags=["x"], priority=7)
def first(item: Item) -> Item:
    return item


@app.task
async def second(n: int) -> int:
    return n


class Shop:
    @staticmethod
    @app.task(name="shop.sell")
    def sell(n: int) -> int:
        return n


def plain(n: int) -> int:
    return n


renamed = app.task(name="t")(plain)
HANDLE = first.handle(bytes(16)).submitted_as(Submitted(bytes(16), "created", 5))


def sent(value: Any) -> Any:
    return pickle.loads(pickle.dumps(value))


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, sent], ids=["copy", "deepcopy", "pickle"])
def test_copies_are_the_same_object(duplicate: Callable[[Any], Any]) -> None:
    for value in (app, first, second, Shop.sell, renamed):
        assert duplicate(value) is value
        assert duplicate([value])[0] is value
    handle = duplicate(HANDLE)
    assert (handle, handle.outcome, handle._submitted) == (HANDLE, "created", HANDLE._submitted)
    assert handle._decode == first.decode
    assert duplicate(app.handle(bytes(16)))._decode == app.decode
    refused = duplicate(
        second.handle(bytes(16)).submitted_as(Submitted(bytes(16), "conflict", None, Conflict("taken")))
    )
    assert refused.error.message == "taken"


def test_options_survive_pickling() -> None:
    bound = first.options(delay=60, priority=None, headers={"a": "b"})
    back = sent(bound)
    assert back.chosen == bound.chosen
    assert back.definition is first.definition
    later = first.options(delay=60).options(not_before=1e9)
    assert sent(later).chosen == later.chosen
    assert sent(bound.handle(bytes(16))) == HANDLE


def test_object_without_an_import_path_cannot_be_pickled() -> None:
    here = App()
    task = here.task(name="t")(plain)
    assert copy.deepcopy(task.handle(bytes(16)))._decode == task.decode
    for value in (here, task, task.handle(bytes(16))):
        with pytest.raises(TypeError, match=r"top level of a module.*app\.handle\(id\)"):
            pickle.dumps(value)


def in_another_process(handle: TaskHandle[Item], task: Any) -> tuple[str, bytes, Any]:
    return handle.id, task.options(delay=1).spec(Item("a", Decimal(1))).payload, handle


@pytest.mark.slow
def test_objects_work_in_a_process_pool() -> None:
    with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
        id, payload, back = pool.submit(in_another_process, HANDLE, first).result(timeout=60)
    assert id == HANDLE.id
    assert payload == first.spec(Item("a", Decimal(1))).payload
    assert back == HANDLE
    assert back._app is app


def test_task_failed_is_pickled_with_its_cause() -> None:
    """A process pool pickles the exceptions of its workers."""
    error = TaskFailed("failed", detail={"id": "x"})
    error.remote = RemoteError("ValueError", "no", "Traceback ...")
    back = sent(error)
    assert (back.message, back.detail) == ("failed", {"id": "x"})
    assert (back.remote.type, back.remote.message, back.remote.traceback) == ("ValueError", "no", "Traceback ...")
