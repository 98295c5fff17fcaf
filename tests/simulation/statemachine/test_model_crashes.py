"""Compares the state machine with the reference model while workers keep crashing, which is rare in other tests."""

import os
import random

import pytest

from tests.simulation.statemachine.harness import Harness
from tq.model import task_spec
from tq.model.enums import Feature
from tq.statemachine import commands as c

SESSIONS = [b"A" * 16, b"B" * 16]
OPTIONS = [{}, {}, {"order_key": "k"}, {"fair_key": "a"}, {"unique": ("u", 1)}, {"deadline_ms": 900_000}]


@pytest.mark.parametrize("seed", range(150 if os.environ.get("TQ_LONG") else 4))
def test_turns_match_model(seed: int) -> None:
    chance, pair, ids = random.Random(seed), Harness(), []
    for step in range(120):
        session, id = chance.choice(SESSIONS), (step + 1).to_bytes(16)
        if step < 5 or chance.random() < 0.08:
            spec = task_spec.Spec(id=id, type="echo", payload=b"", **chance.choice(OPTIONS))
            pair.apply([c.Submit([task_spec.encode(spec)], False)])
            ids.append(id)
        pair.apply([c.Advance(int(kind), 100, 0) for kind in (c.Timer.DUE, c.Timer.DEADLINE)])
        pair.apply([c.SessionOpen(session, "w", ["echo", *Feature], ["default"]), c.Claim(session, step, [], 4)])
        pair.time_ms += chance.choices([500, 10_000, 200_000, 4_000_000], [10, 20, 3, 1])[0]
        retry = c.Retry(operation=id, ids=[chance.choice(ids)], delay_ms=1_000)
        events = [c.SessionsEnd([session]), c.SessionClose(session), c.Cancel([chance.choice(ids)], 0), retry]
        pair.apply(chance.choices(events, [20, 2, 1, 10]))
        if step % 4 == 0:
            pair.check()
