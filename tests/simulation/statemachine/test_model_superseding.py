"""Compares the state machine with the reference model while many submissions cancel their key's holder."""

import pytest

from tests.simulation.statemachine.generator import QUEUES, TYPES, UNIQUE_KEYS
from tests.simulation.statemachine.modelled_runs import ModelledCleanupGenerator, ModelledGenerator, run
from tq.model.task_spec import UNIQUE_CANCEL, encode
from tq.statemachine import commands as c
from tq.statemachine.tasks import superseding


class Superseding(ModelledGenerator):
    def command(self) -> c.Command:
        if not self.one_in(6):
            return super().command()
        spec = self.spec([])._replace(unique=(self.pick(*UNIQUE_KEYS), UNIQUE_CANCEL), unique_ms=None, debounce=None)
        if not self.one_in(5):  # Most holders must have the same type and queue, or they could not be cancelled.
            spec = spec._replace(type=TYPES[0], queue=QUEUES[0], promise=False)
        return c.Submit([encode(spec)], self.one_in(5))


class SupersedingCleanups(Superseding, ModelledCleanupGenerator):
    pass


@pytest.mark.parametrize("kind", [Superseding, SupersedingCleanups])
@pytest.mark.parametrize("seed", [2, 4, 7])
def test_superseding_matches_the_model(seed: int, kind: type[Superseding], monkeypatch: pytest.MonkeyPatch) -> None:
    cancelled, cancel_task = [], superseding.cancel_task
    monkeypatch.setattr(superseding, "cancel_task", lambda *args: (cancelled.append(args), cancel_task(*args)))
    run(seed, kind)
    assert cancelled
