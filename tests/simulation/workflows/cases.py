"""A test case, which is a workflow and a sequence of disturbances, and its generation from a seed."""

from collections.abc import Iterator
from random import Random
from typing import Literal

import attrs

from tests.simulation.workflows.expressions import Call, Chain, Group, Policy, Step, Way, chain_of, map_calls

Verb = Literal[
    "cancel",
    "retry",
    "cancel a running part",
    "crash the parents' worker",
    "crash the parts' worker",
    "limit the queues",
    "lift the limit",
    "submit a second workflow",
    "submit a reversed group",
    "submit a task with the order key",
]
ROOT = "root"
LEASE_S = 5
CALLS_MAX = 12  # A workflow stops growing at this size, but finishes the chains and groups that it has begun.
DEPTH_MAX = 3
FAILING_CALLS_MAX = 3
VERBS: dict[Verb, int] = {
    "cancel": 8,
    "retry": 4,
    "cancel a running part": 1,
    "crash the parents' worker": 1,
    "crash the parts' worker": 2,
    "limit the queues": 1,
    "lift the limit": 1,
}
# Parts take whole seconds. These pauses fall between their ends, or let everything finish.
PAUSES_S = (0, 0.3, 0.3, 1.3, 1.3, 2.3, 4.3, 30)


@attrs.frozen
class Action:
    verb: Verb
    pause_s: float = 0
    is_by_id: bool = False  # The action uses ``app.workflow(id)`` instead of the original handle.

    def __str__(self) -> str:
        return f"after {self.pause_s} s, {self.verb}" + " by ID" * self.is_by_id


@attrs.frozen
class Interruption:
    """An event inside the attempt of the parent that submits the n-th task, counted over all parents."""

    event: Literal["cancel", "crash", "raise"]
    after_tasks: int = 1
    pause_s: float = 0

    def __str__(self) -> str:
        return f"{self.event} in the submitting attempt, {self.pause_s} s after task {self.after_tasks}"


@attrs.frozen
class Case:
    workflow: Chain
    actions: tuple[Action, ...] = ()
    interruption: Interruption | None = None
    tasks_per_request: int | None = None
    queue_length_max: int | None = None
    parent_attempts: int = 3
    shared_calls_exist: bool = False  # An unrelated caller submits the shared calls first.
    finishes_by_id: bool = False  # The interruption and the final checks and retries use ``app.workflow(id)``.

    @property
    def root(self) -> Call | None:
        """The task that returns or awaits the workflow, or None if the client submits the workflow itself."""
        work = self.workflow.steps[0].work
        return work if isinstance(work, Call) and work.name == ROOT else None

    def __str__(self) -> str:
        settings = [
            f"{field.name}={getattr(self, field.name)}"
            for field in attrs.fields(Case)
            if field.name not in ("workflow", "actions", "interruption") and getattr(self, field.name) != field.default
        ]
        lines = [f"submit {self.workflow}", ", ".join(settings), self.interruption, *self.actions]
        return "\n".join(str(line) for line in lines if line)


def generate(seed: int, *, uses_ids: bool = True) -> Case:
    """Return the seed's case. Without ``uses_ids``, the same case uses only the original handle."""
    case = generate_basic(seed, uses_ids=uses_ids)
    random = Random(f"timing {seed}")
    scheduling_rate, stubborn_rate = random.choice([0, 0, 0.3]), random.choice([0, 0.7])

    def vary_timing(call: Call) -> Call:
        if call.is_shared:  # Another caller can then submit the key while the task is stopping.
            return attrs.evolve(call, is_stubborn=random.random() < stubborn_rate)
        is_scheduled = call.name != ROOT and random.random() < scheduling_rate
        return attrs.evolve(call, not_before_s=random.choice([3, 9])) if is_scheduled else call

    return attrs.evolve(case, workflow=map_calls(vary_timing, case.workflow))


def generate_basic(seed: int, *, uses_ids: bool = True) -> Case:
    """Return the seed's case without variations in timing. Regression tests rely on it staying the same."""
    return _Generator(seed, uses_ids).case()


class _Generator:
    def __init__(self, seed: int, uses_ids: bool) -> None:
        self._random, self._uses_ids = Random(seed), uses_ids
        self._calls = self._failing_calls = 0
        # Each case has only some of the features, so that the failure of one feature does not hide the others.
        self._failure_rate = self._random.choice([0, 0.15, 0.3])
        self._key_rate = self._random.choice([0, 0, 0.3])
        self._sharing_rate = self._random.choice([0, 0, 0, 0.3, 1])
        self._parent_rate = self._random.choice([0, 0.25])
        self._handler_rate = self._random.choice([0, 0.3])
        self._stubborn_rate = self._random.choice([0, 0, 0.5])

    def case(self) -> Case:
        workflow, verbs = self._chain(depth=0, is_first=True), dict(VERBS)
        if self._chance(0.65):
            key = "order_key" if self._chance(0.25) else None
            workflow = chain_of(Call(ROOT, key=key, body=workflow, way=self._way()))
            verbs["submit a task with the order key"] = 8 if key else 0
        if self._sharing_rate:
            verbs |= {"submit a second workflow": 8, "submit a reversed group": 3}
        return Case(
            workflow,
            actions=tuple(self._actions(verbs)),
            interruption=self._sometimes(0.3, self._interruption()),
            tasks_per_request=self._sometimes(0.4, self._random.randint(2, 4)),
            queue_length_max=self._sometimes(0.15, self._random.randint(1, 5)),
            parent_attempts=self._random.choice([1, 3, 3]),
            shared_calls_exist=self._chance(0.4),
            finishes_by_id=self._is_by_id(),
        )

    def _actions(self, weights: dict[Verb, int]) -> Iterator[Action]:
        verb = None
        for _ in range(self._random.randint(0, 6)):
            if verb == "cancel" and self._chance(0.6):
                verb = "retry"
            else:
                (verb,) = self._random.choices(list(weights), list(weights.values()))
            yield Action(verb, self._random.choice(PAUSES_S), verb in ("cancel", "retry") and self._is_by_id())

    def _interruption(self) -> Interruption:
        event = self._random.choice(["cancel", "crash", "crash", "raise"])
        return Interruption(event, self._random.randint(1, 5), self._random.choice([0, 1.5]))

    def _chain(self, depth: int, *, is_first: bool, policy: Policy | None = None) -> Chain:
        """Return a chain. ``is_first`` means that no task precedes it, and ``policy`` is that of its group.

        The chain avoids the forms that ``exceptions.is_ambiguous`` describes.
        """
        length = self._random.choice([1, 1, 1, 2, 3] if depth else [1, 2, 2, 3, 4]) if self._has_room(depth) else 1
        steps = []
        for index in range(length):
            work: Call | Group
            may_be_group = policy in (None, "stop") or index < length - 1 or length == 1
            if may_be_group and self._has_room(depth) and self._chance(0.2 if depth else 0.5):
                work = self._group(depth + 1, is_first and index == 0, policy if index == length - 1 else None)
            else:
                work = self._call(depth + 1, is_first and index == 0)
            is_tolerant = isinstance(work, Group) and work.failed != "stop"
            has_handler = not is_tolerant and self._chance(self._handler_rate)
            is_prepared = index > 0 and isinstance(work, Call) and self._chance(0.3)
            steps.append(Step(work, is_prepared, Call(self._name("h")) if has_handler else None))
        return Chain(tuple(steps))

    def _group(self, depth: int, is_first: bool, policy: Policy | None) -> Group:
        policy = policy or self._random.choice(["stop", "stop", "skip", "keep"])
        size = self._random.randint(1, 4)
        return Group(tuple(self._chain(depth, is_first=is_first, policy=policy) for _ in range(size)), policy)

    def _call(self, depth: int, is_first: bool) -> Call:
        seconds = self._random.choice([1, 1, 2, 3])
        if is_first and self._chance(self._sharing_rate):
            return Call(
                self._name("s"), seconds, key=self._random.choice(["unique", "idempotency_key"]), is_shared=True
            )
        failures = 0
        if self._failing_calls < FAILING_CALLS_MAX and self._chance(self._failure_rate):
            failures = self._random.choice([1, 1, 2])
            self._failing_calls += 1
        if self._has_room(depth) and self._chance(self._parent_rate):
            return Call(self._name("p"), failures=failures, body=self._chain(depth, is_first=True), way=self._way())
        key = self._sometimes(self._key_rate, self._random.choice(["unique", "idempotency_key", "order_key"]))
        return Call(self._name("t"), seconds, failures, key, is_stubborn=self._chance(self._stubborn_rate))

    def _way(self) -> Way:
        return self._random.choice(["returns", "returns", "returns", "durably returns", "awaits", "awaits"])

    def _name(self, prefix: str) -> str:
        self._calls += 1
        return f"{prefix}{self._calls}"

    def _has_room(self, depth: int) -> bool:
        return depth < DEPTH_MAX and self._calls < CALLS_MAX

    def _is_by_id(self) -> bool:
        return self._chance(0.5) and self._uses_ids

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _sometimes[T](self, probability: float, value: T) -> T | None:
        return value if self._chance(probability) else None
