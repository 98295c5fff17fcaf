"""Compares the state machine with the reference model on batches of interdependent tasks.

IDs, keys and dependencies come from small sets so that they collide, which is rare in ``test_model.py``.
"""

import os
import random
from typing import Any

import cbor2
import pytest

from tests.simulation.statemachine.harness import Harness
from tq.model import task_spec
from tq.statemachine import commands as c

RUNS = 5_000 if os.environ.get("TQ_LONG") else 100
SUBMISSIONS = 6
IDS = [name.ljust(16, b"\0") for name in (b"a", b"b", b"c", b"d", b"e", b"f", b"g", b"h")]
GROUPS = [name.ljust(16, b"\0") for name in (b"G", b"H")]


def task(chance: random.Random) -> bytes:
    fields: dict[str, Any] = {
        "id": chance.choice(IDS),
        "payload": chance.choice([b"", b"", b"x"]),
        "idempotency_key": chance.choice([None, None, None, "k", "l"]),
        "priority": 256 if chance.random() < 0.05 else 150,
    }
    if chance.random() < 0.6:
        parents = {chance.choice([*IDS, *IDS, *GROUPS]) for _ in range(chance.randint(1, 2))}
        fields["depends_on"] = tuple([(id, chance.choice([0, 0, 2])) for id in sorted(parents)])
        fields["inputs"] = tuple([(id, "x") for id in sorted(parents - {*GROUPS}) if chance.random() < 0.2])
    if chance.random() < 0.2 and "depends_on" not in fields:
        fields["debounce"] = ("d", 1_000, 0)
    elif chance.random() < 0.2:
        fields["unique"] = ("u", 1)
    return task_spec.encode(task_spec.Spec(type="echo", **fields))


def submission(chance: random.Random) -> c.Command:
    specs = [task(chance) for _ in range(chance.randint(1, 4))]
    if chance.random() < 0.6:
        return c.Submit(specs, chance.random() < 0.3)
    own = [cbor2.loads(raw)[0] for raw in specs]
    rows: list[list[Any]] = []
    for id in chance.sample(GROUPS, k=chance.randint(1, 2)):
        members = chance.sample([*own, *own, *IDS, *GROUPS], k=chance.randint(0, 3))
        rows.append([id, chance.choice(["a", "a", None]), chance.choice([None, 5_000]), members, []])
    return c.SubmitGroups(specs, rows, None)


@pytest.mark.parametrize("first", range(0, RUNS, 25))
def test_batch_rejections_match_model(first: int) -> None:
    for seed in range(first, first + 25):
        print("seed", seed)
        chance = random.Random(seed)
        pair = Harness()
        for _ in range(SUBMISSIONS):
            pair.apply([submission(chance)])
        pair.check()
