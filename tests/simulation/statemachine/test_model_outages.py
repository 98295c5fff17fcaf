"""Compares the state machine with the reference model while keyed tasks keep failing, which is rare in other tests."""

import os
import random

import pytest

from tests.simulation.statemachine.harness import Harness
from tq.model import task_spec
from tq.model.enums import Feature, Outcome
from tq.statemachine import commands as c

SESSION = b"A" * 16
KEYS = [{"unique": ("u", 1)}, {"unique": ("v", 1), "order_key": "o"}, {"unique": ("w", 0)}]
KEYS += [{"debounce": ("d", 1_000, 0)}, {"debounce": ("e", 1_000, 0), "order_key": "o"}]
OPTIONS = [{}, {}, {"expires_in_ms": 4_000}, {"expires_in_ms": 4_000}, {"concurrency_key": ("c", 1)}]
RETRY = task_spec.Retry(5, 3_000, 1_000, 3_000, 0)


@pytest.mark.parametrize("seed", range(150 if os.environ.get("TQ_LONG") else 3))
def test_corrections_and_expiries_match_model(seed: int) -> None:
    chance, pair, running = random.Random(seed), Harness(), []
    pair.apply([c.SessionOpen(SESSION, "w", ["echo", *Feature], ["default"])])
    for step in range(1, 120):
        id, options = step.to_bytes(16), {**chance.choice(KEYS), **chance.choice(OPTIONS)}
        delay_ms = 0 if "debounce" in options else chance.choice([0, 0, 1_000, 9_000])
        spec = task_spec.Spec(id, "echo", chance.choice([b"a", b"b"]), retry=RETRY, delay_ms=delay_ms, **options)
        pair.apply([c.Submit([task_spec.encode(spec)], False)])
        pair.time_ms += chance.choice([300, 1_000, 3_000])
        pair.apply([c.Advance(int(kind), 100, 0) for kind in (c.Timer.DUE, c.Timer.EXPIRES, c.Timer.GRACE)])
        running += [grant[:2] for grant in pair.apply([c.Claim(SESSION, step, [], chance.choice([1, 1, 2]))]).granted]
        if running and chance.random() < 0.5:
            outcomes = [[int(Outcome.FAIL), [["E", "m", "t"], False, None]], [int(Outcome.COMPLETE), ["", b""]]]
            item = [*running.pop(chance.randrange(len(running))), *chance.choices(outcomes, [3, 1])[0]]
            pair.apply([c.Report(SESSION, [item], 0)])
        other = chance.choice(list(pair.model.tasks))
        update = c.TaskUpdate(id, other, chance.choice([0, 2_000]), None, None, [])
        pair.apply(chance.choices([c.Cancel([other], 0), update], [1, 3]))
        if step % 3 == 0:
            pair.check()
