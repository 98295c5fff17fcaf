"""Limits a log entry by the time that applying it takes, so that turns stay far below the election timeout.

An entry may have ``ENTRY_OPERATIONS_MAX`` *operations*, and a plain task is one operation. A task with keys or limits
takes up to fifty times as long, so two rules apply:

- A submission shows its cost. Its tasks count as several operations each, and a costly submission is split into
  commands that fit into one entry each. They are adjacent in the log, so no claim can come between them.
- The cost of a claim, a report or a timer depends on the state. The leader therefore measures its entries, and allows
  fewer operations while they take longer than ``APPLY_TARGET_S``. That also adapts to a slow or throttled CPU.

Other commands are never split, and neither are submissions that are atomic, have dependencies, or come from a key that
is restricted to some queues.
"""

from typing import Any, Final

from tq import limits
from tq.broker.leader.submit_batching import DEPENDENT_OPTIONS, Done
from tq.errors import BrokerUnavailable, NotLeader, TqError
from tq.model import task_spec
from tq.model.owners import owner_of
from tq.model.task_options import Option, Spec
from tq.statemachine.commands import Submit

APPLY_TARGET_S: Final = 0.05
OPERATIONS_MIN: Final = 100  # With fewer, the fixed cost of an entry would matter.
GROWTH: Final = 1.25  # The limit recovers gradually, because cheap and costly entries often alternate.
WEIGHED_TASKS_MIN: Final = 100  # A smaller submission is short even if its tasks are costly.
SAMPLES: Final = 3
KEY_OPERATIONS: Final = 1
LINK_OPERATIONS: Final = 2  # For a named limit or a dependency.
# Named limits are missing, because their only check is not a strict bound in any case.
_UNSPLITTABLE_OPTIONS: Final = DEPENDENT_OPTIONS - {Option.LIMITS}


class EntryBudget:
    """The number of operations that the next entry may have."""

    def __init__(self) -> None:
        self.operations_max = limits.ENTRY_OPERATIONS_MAX

    def observe(self, operations: int, seconds: float) -> None:
        """Adapt to entries with ``operations`` that took ``seconds`` to apply."""
        # A lower limit would not have shortened a small entry, which was slow for another reason.
        if seconds > APPLY_TARGET_S and operations > OPERATIONS_MIN:
            self.operations_max = max(
                OPERATIONS_MIN, min(self.operations_max, int(operations * APPLY_TARGET_S / seconds))
            )
        elif seconds * GROWTH * self.operations_max <= APPLY_TARGET_S * operations:
            self.operations_max = min(limits.ENTRY_OPERATIONS_MAX, int(self.operations_max * GROWTH))


def estimate_weight(specs: list[bytes]) -> int:
    """Return the operations per task of a submission, from a sample of its tasks."""
    sample = [specs[len(specs) * (2 * number + 1) // (2 * SAMPLES)] for number in range(SAMPLES)]
    return 1 + round(sum(map(_count_extra_operations, task_spec.parse_valid(sample).values())) / SAMPLES)


def _count_extra_operations(spec: Spec) -> int:
    fair_key = spec.fair_key or owner_of(spec.tags)
    keys = (spec.order_key, spec.concurrency_key, fair_key, spec.rate_key, spec.unique, spec.debounce)
    key_count = sum(key is not None for key in (*keys, spec.idempotency_key))
    return KEY_OPERATIONS * key_count + LINK_OPERATIONS * (len(spec.limits) + len(spec.depends_on))


def split_submission(command: Submit, weight: int, done: Done) -> list[tuple[Submit, Done]]:
    """Return commands of similar size that each fit into an entry, if the submission allows that.

    ``done`` is called once, after the callbacks of all of them.
    """
    specs = command.specs
    count = -(-len(specs) // max(1, limits.ENTRY_OPERATIONS_MAX // weight))
    if count == 1 or not _can_split(command):
        return [(command, done)]
    joiner = _ResultJoiner(count, done)
    return [(Submit(specs[len(specs) * at // count : len(specs) * (at + 1) // count]), joiner) for at in range(count)]


def _can_split(command: Submit) -> bool:
    return (
        type(command) is Submit
        and not command.atomic
        and not task_spec.has_any_option(command.specs, _UNSPLITTABLE_OPTIONS)
    )


class _ResultJoiner:
    """A callback that collects the results of a submission's parts, which arrive in order."""

    def __init__(self, count: int, done: Done) -> None:
        self._count = count
        self._done = done
        self._results: list[Any] = []

    def __call__(self, result: object, index: int) -> None:
        results = self._results
        results.append(result)
        if len(results) < self._count:
            return
        if not any(isinstance(part, TqError) for part in results):
            self._done([item for part in results for item in part], index)
        elif all(isinstance(part, NotLeader) for part in results):  # No part has entered the log.
            self._done(result, index)
        else:
            self._done(build_unknown_outcome_error("the leader changed during the request"), index)


def build_unknown_outcome_error(reason: str) -> TqError:
    return BrokerUnavailable(
        f"the outcome of the request is unknown: {reason}. It is safe to send it again with the same IDs", retry_after=0
    )
