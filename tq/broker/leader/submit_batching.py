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
from typing import Final, NamedTuple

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


class Proposal(NamedTuple):
    """A queued command. ``Proposer.propose`` describes the fields."""

    command: Command
    operations: int
    size: int
    done: Done


def merge_submissions(proposals: list[Proposal]) -> tuple[list[Command], list[Done]]:
    """Merge adjacent small submissions into one command, which is cheaper to apply. Keep the order of all commands.

    Return the commands and their callbacks. A merged command's callback passes each original callback the results of
    its own tasks.
    """
    commands: list[Command] = []
    callbacks: list[Done] = []
    splitter = None  # That of the last command, if it is a merged one.
    previous: Submit | None = None  # The last command, if it is a submission.
    for command, _operations, _size, done in proposals:
        if (
            previous is not None
            and type(command) is Submit
            and len(previous.specs) + len(command.specs) <= limits.BATCH_TASKS_MAX
            and _can_merge(command)
            and (splitter is not None or _can_merge(previous))
        ):
            if splitter is None:
                callbacks[-1] = splitter = _ResultSplitter([(len(previous.specs), callbacks[-1])])
                commands[-1] = previous = Submit(list(previous.specs))
            previous.specs.extend(command.specs)
            splitter.parts.append((len(command.specs), done))
        else:
            splitter, previous = None, command if type(command) is Submit else None
            commands.append(command)
            callbacks.append(done)
    return commands, callbacks


def _can_merge(command: Submit) -> bool:
    return not command.atomic and len(command.specs) <= SMALL_TASKS_MAX and are_independent(command.specs)


class _ResultSplitter:
    """A callback that gives each merged submission the results of its own tasks. An error goes to all of them."""

    __slots__ = ("parts",)

    def __init__(self, parts: list[tuple[int, Done]]) -> None:
        """Create the callback. ``parts`` holds each merged submission's number of tasks and its callback, in order."""
        self.parts = parts

    def __call__(self, result: object, index: int) -> None:
        if isinstance(result, TqError):
            for _count, done in self.parts:
                done(result, index)
            return
        assert isinstance(result, list)
        if len(result) != sum([count for count, _done in self.parts]):
            raise AssertionError("expected one result for each submitted task")
        offset = 0
        for count, done in self.parts:
            done(result[offset : offset + count], index)
            offset += count
