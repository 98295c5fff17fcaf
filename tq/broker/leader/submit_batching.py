"""Merges small submissions from different clients into one command.

A command costs the state machine several times as much as a task, because of name lookups, templates and one write per
table. Sixty-four clients that each submit one task would pay that for every task. Adjacent submissions are therefore
merged, and the per-task results are split again afterwards, so clients see no difference.

Rules:

- Only adjacent submissions are merged, so the order of commands is preserved. Atomic submissions are never merged.
- Only small submissions are merged. A large one gains nothing, and one task with a key or a delay would send the whole
  command down the state machine's slower path.
- Only independent tasks are merged, because dependencies between tasks are validated per request.
- A merged command stays within ``BATCH_TASKS_MAX``.

Rejected alternative: merging in the state machine. The log would still contain all the commands, and every node would
have to merge them.
"""

from collections.abc import Callable
from typing import Final

from tq import limits
from tq.errors import TqError
from tq.model.task_options import Option
from tq.model.task_spec import has_any_option
from tq.statemachine.commands import Command, Submit

Done = Callable[[object, int], None]

SMALL_TASKS_MAX: Final = 16
DEPENDENT_OPTIONS: Final = frozenset(
    {
        Option.DEPENDS_ON,
        Option.INPUTS,
        Option.UNIQUE_MS,
        Option.DEBOUNCE,
        Option.PROMISE,
        Option.KEPT_FOR,
        Option.UNDO_AFTER_MS,
        Option.LIMITS,
    }
)
"""The options with which a task's outcome may depend on the other tasks of its command."""


def are_independent(specs: list[bytes]) -> bool:
    """Return whether each of these encoded tasks has the same outcome in a batch as on its own."""
    return not has_any_option(specs, DEPENDENT_OPTIONS)


def merge_submissions(commands: list[tuple[Command, Done]]) -> list[tuple[Command, Done]]:
    """Merge adjacent small submissions into one command, which is cheaper to apply. Keep the order of all commands.

    Each command is paired with the callback for its result. A merged command's callback passes each original callback
    the results of its own tasks.
    """
    if len(commands) == 1 or [command.__class__ for command, _done in commands].count(Submit) < 2:
        return commands
    merged: list[tuple[Command, Done]] = []
    specs: list[bytes] = []  # The encoded tasks of the submissions that are being merged.
    # The number of tasks and the callback of each of those submissions.
    parts: list[tuple[int, Done]] = []

    def finish_run() -> None:
        if len(parts) == 1:
            merged.append((Submit(specs), parts[0][1]))
        elif parts:
            merged.append((Submit(specs), _ResultSplitter(parts)))

    for command, done in commands:
        if command.__class__ is Submit and _can_merge(command):
            new_specs: list[bytes] = command.specs
            if len(specs) + len(new_specs) > limits.BATCH_TASKS_MAX:
                finish_run()
                specs, parts = [], []
            specs.extend(new_specs)
            parts.append((len(new_specs), done))
        else:
            finish_run()
            specs, parts = [], []
            merged.append((command, done))
    finish_run()
    return merged


def _can_merge(command: Submit) -> bool:
    return not command.atomic and len(command.specs) <= SMALL_TASKS_MAX and are_independent(command.specs)


class _ResultSplitter:
    """A callback that gives each merged submission the results of its own tasks. An error goes to all of them."""

    __slots__ = ("_parts",)

    def __init__(self, parts: list[tuple[int, Done]]) -> None:
        """Create the callback. ``parts`` holds each merged submission's number of tasks and its callback, in order."""
        self._parts = parts

    def __call__(self, result: object, index: int) -> None:
        if isinstance(result, TqError):
            for _count, done in self._parts:
                done(result, index)
            return
        assert isinstance(result, list)
        if len(result) != sum([count for count, _done in self._parts]):
            raise AssertionError("expected one result for each submitted task")
        offset = 0
        for count, done in self._parts:
            done(result[offset : offset + count], index)
            offset += count
