"""Hints for Celery's names change error messages and nothing else."""

import copy
import inspect
import pickle
from typing import Any, ClassVar

import attrs
import pytest

from tq import App, Client, Retry, group
from tq.client.name_hints import AttributeHints


def add(a: int, b: int) -> int:
    return a + b


def test_hinted_attributes_do_not_exist() -> None:
    app = App()
    task = app.task(add)
    for owner in (task, task.options(queue="q"), task.task(1, 2), group([]), app.handle(bytes(16))):
        for name, hint in owner._attribute_hints.items():
            assert not hasattr(owner, name)
            assert name not in dir(owner)
            with pytest.raises(AttributeError) as caught:
                getattr(owner, name)
            assert hint in str(caught.value)


def test_objects_with_hints_can_be_copied() -> None:
    task = App().task(add)
    assert copy.deepcopy(task) is task
    assert copy.deepcopy(task.task(1, 2)).name == task.name


def test_other_attribute_errors_keep_their_message() -> None:
    class Broken(AttributeHints):
        _attribute_hints: ClassVar = {}

        @property
        def value(self) -> int:
            raise AttributeError("from the property")

    broken: Any = Broken()
    with pytest.raises(AttributeError, match="from the property"):
        _ = broken.value
    with pytest.raises(AttributeError, match=r"^'Broken' object has no attribute 'other'$"):
        _ = broken.other


def test_retry_keeps_its_signature_and_remains_a_record() -> None:
    assert list(inspect.signature(Retry).parameters) == [field.name for field in attrs.fields(Retry)]
    assert pickle.loads(pickle.dumps(Retry(3))) == attrs.evolve(Retry(), max_attempts=3)


def test_client_submit_hints_at_the_tq_option() -> None:
    with Client("127.0.0.1:1") as client, pytest.raises(TypeError, match=r"'countdown'.*`delay="):
        client.submit("echo", countdown=5)  # type: ignore[call-arg]
