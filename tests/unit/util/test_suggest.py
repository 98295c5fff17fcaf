"""What is near to a name that nobody has."""

from __future__ import annotations

import pytest

from tq.client.models import WorkerInfo
from tq.util.suggest import describe_similar_work


def worker(types: tuple[str, ...], queues: tuple[str, ...]) -> WorkerInfo:
    return WorkerInfo("w", "w", types, queues, 0, None, None, False, {}, {})


@pytest.mark.parametrize(
    ("type", "said"),
    [
        ("count", "tasks.count?"),  # the module is left out
        ("tasks.cuont", "tasks.count?"),
        ("TASKS.Count", "tasks.count?"),
        ("tasks.count", "queues: default, mail"),
        ("quite.another", ""),
    ],
)
def test_of_a_task_that_no_worker_takes_it_is_said_what_they_take(type: str, said: str) -> None:
    workers = [worker(("tasks.count", "tasks.fetch"), ("mail",)), worker(("tasks.count",), ("default",))]
    hint = describe_similar_work(workers, type)
    assert hint.endswith(said)
    assert bool(hint) == bool(said)
