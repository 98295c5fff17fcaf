"""A program, which is a workflow and a user's actions, and its generation from a seed.

The programs are smaller than those of the random workflow test, so that a difference is readable without shrinking.
They also have options for which that test's oracle has no rule.
"""

from collections.abc import Iterator
from random import Random
from typing import Any, Literal

import attrs

from tests.simulation.workflows.expressions import Call, Chain, Group, Step, chain_of

Verb = Literal["submit", "cancel", "cancel a part", "duplicate a part", "resubmit", "retry", "send", "send with start"]
ROOT = "root"
CALLS_MAX = 5  # A workflow stops growing at this size, but finishes the chains and groups that it has begun.
INTERRUPTED_SHARE = 0.3  # Of the programs whose root returns its workflow.
NEXT_VERBS: dict[Verb, dict[Verb, int]] = {
    "submit": {"cancel": 4, "cancel a part": 3, "duplicate a part": 1, "resubmit": 1, "retry": 1},
    "cancel": {"resubmit": 2, "retry": 2, "duplicate a part": 1},
    "cancel a part": {"retry": 3, "cancel": 1, "duplicate a part": 1},
    "duplicate a part": {"cancel": 2, "retry": 1},
    "resubmit": {"cancel": 1, "retry": 1},
    "retry": {"cancel": 1, "cancel a part": 1, "retry": 1},
    "send": {"cancel": 1, "resubmit": 1, "retry": 1},
    "send with start": {"cancel": 1, "retry": 1},
}
# For each option: the share of the programs that use it, the share of their calls that have it, and its values.
OPTIONS: dict[str, tuple[float, float, list[Any]]] = {
    "key": (0.55, 0.6, ["unique", "unique", "idempotency_key"]),
    "failures": (0.5, 0.45, [1]),
    "stop_s": (0.55, 0.7, [1.4, 1.4, 1.4, 13]),
    "time_option": (0.35, 0.4, ["not_before", "not_before", "delay", "deadline", "timeout"]),
    "receives": (0.12, 0.5, [True]),
    "body": (0.4, 0.5, [True]),
    "handler": (0.15, 0.3, [True]),
    "is_ordered": (0.3, 0.8, [True]),
}


@attrs.frozen
class Part(Call):
    """A call with further options. If it has ``failures``, it fails until the program's first retry."""

    stop_s: float = 0  # The function needs this long to stop.
    time_option: Literal["not_before", "delay", "deadline", "timeout"] | None = None
    receives: bool = False  # The task is durable, and waits for a signal after its work.
    is_ordered: bool = False  # All such tasks have the same order key.

    def list_traits(self) -> list[Any]:
        stops = self.stop_s and f"stops in {self.stop_s} s"
        ordered = self.is_ordered and "ordered"
        return [stops, self.time_option, self.receives and "receives", ordered, *super().list_traits()]


@attrs.frozen
class Action:
    verb: Verb
    pause_s: float | None = 0  # None waits until all tasks have finished.
    choice: int = 0  # Selects a part, if the verb needs one.
    is_by_id: bool = False  # The action uses ``app.workflow(id)`` instead of the original handle.

    def __str__(self) -> str:
        moment = "when idle" if self.pause_s is None else f"after {self.pause_s} s"
        return f"{moment}, {self.verb}" + " by ID" * self.is_by_id


@attrs.frozen
class Interruption:
    """The failure of the root's first attempt, between the submission of its returned workflow and the report."""

    has_next_attempt: bool
    changes_calls: bool  # The calls without a key get another header.

    def __str__(self) -> str:
        outlook = "changes its calls" if self.changes_calls else "repeats its calls"
        return f"its {'first' if self.has_next_attempt else 'only'} attempt is interrupted, and a later one {outlook}"


@attrs.frozen
class Program:
    workflow: Chain
    actions: tuple[Action, ...]
    interruption: Interruption | None = None

    def __str__(self) -> str:
        events = filter(None, [self.interruption, *self.actions])
        return "; ".join([f"submit {self.workflow}", *map(str, events)])


def generate(seed: int) -> Program:
    return _Generator(seed).program()


class _Generator:
    def __init__(self, seed: int) -> None:
        self._random, self._calls = Random(seed), 0
        self._options = {name for name, (share, _, _) in OPTIONS.items() if self._random.random() < share}

    def program(self) -> Program:
        workflow = self._chain(depth=0)
        if way := self._random.choice([None, None, "returns", "returns", "awaits"]):
            time_option = self._random.choice([None, None, "timeout"])
            workflow = chain_of(Part(ROOT, body=workflow, way=way, time_option=time_option))
        program = Program(workflow, tuple(self._actions()))
        if way != "returns" or self._random.random() >= INTERRUPTED_SHARE:
            return program
        return attrs.evolve(
            program, interruption=Interruption(self._random.random() < 0.75, self._random.random() < 0.5)
        )

    def _actions(self) -> Iterator[Action]:
        verb: Verb = "submit"
        for _ in range(self._random.choice([1, 2, 2, 3, 3])):
            weights = NEXT_VERBS[verb] | ({"send": 2, "send with start": 2} if "receives" in self._options else {})
            (verb,) = self._random.choices(list(weights), list(weights.values()))
            # These pauses fall between the ends of the tasks, so that small changes in timing cause no difference.
            pause_s = self._random.choice([None, None, None, 0.45] if verb == "retry" else [0.45, 0.45, 0.45, 2.45])
            is_by_id = verb in ("cancel", "retry") and self._random.random() < 0.4
            yield Action(verb, pause_s, self._random.randrange(60), is_by_id)

    def _chain(self, depth: int, outer_policy: str | None = None) -> Chain:
        """Return a chain. ``outer_policy`` is that of the group whose results contain the chain's result."""
        shapes = ["c", "c", "c", "c", "c", "cc", "g", "gc"] if depth else ["c", "c", "cc", "g", "gc", "gc", "cg", "gg"]
        shape = self._random.choice(shapes) if depth < 3 and self._calls < CALLS_MAX else "c"
        steps = [self._call(depth) if letter == "c" else self._group(depth) for letter in shape[:-1]]
        return Chain((*steps, self._call(depth) if shape[-1] == "c" else self._group(depth, outer_policy)))

    def _group(self, depth: int, outer_policy: str | None = None) -> Step:
        # A tolerant group among the results of a strict one is rejected.
        policy = "stop" if outer_policy == "stop" else self._random.choice(["stop", "skip", "skip"])
        count = self._random.choice([1, 2, 2])
        return Step(Group(tuple(self._chain(depth + 1, outer_policy or policy) for _ in range(count)), policy))

    def _call(self, depth: int) -> Step:
        self._calls += 1
        name = f"t{self._calls}"
        options = {
            option: self._random.choice(values)
            for option, (_, share, values) in OPTIONS.items()
            if option in self._options and self._random.random() < share
        }
        handler = Part(f"h{self._calls}") if options.pop("handler", False) else None
        if options.pop("body", False) and depth < 2 and self._calls < CALLS_MAX:
            return Step(Part(name, body=self._chain(depth + 1), way=self._random.choice(["returns", "awaits"])))
        if "receives" in options:
            options["key"] = "unique"
        return Step(Part(name, self._random.choice([2, 2, 6]), **options), handler=handler)
