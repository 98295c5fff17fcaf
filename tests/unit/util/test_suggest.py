"""Suggestions for misspelled names."""

import pytest

from tq.client.models import WorkerInfo
from tq.util.suggest import describe_similar_work


def worker(types: tuple[str, ...], queues: tuple[str, ...]) -> WorkerInfo:
    return WorkerInfo("w", "w", types, queues, 0, None, None, False, {}, {})


@pytest.mark.parametrize(
    ("type", "expected"),
    [
        ("count", "tasks.count?"),  # the module is left out
        ("tasks.cuont", "tasks.count?"),
        ("TASKS.Count", "tasks.count?"),
        ("tasks.count", "queues: default, mail"),
        ("quite.another", ""),
    ],
)
def test_similar_work_suggests_a_type_or_a_queue(type: str, expected: str) -> None:
    workers = [worker(("tasks.count", "tasks.fetch"), ("mail",)), worker(("tasks.count",), ("default",))]
    hint = describe_similar_work(workers, type)
    assert hint.endswith(expected)
    assert bool(hint) == bool(expected)
