"""What a workflow consists of.

The nodes stand in order of dependence: each waits only for earlier ones, and a group stands behind its members.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import attrs

from tq.client.specs import After, TaskSpec

if TYPE_CHECKING:
    from tq.app.task import BoundTask

SKIP_FAILED_MARKER: Final = "*"
KEEP_FAILED_MARKER: Final = "+"
DELEGATED_MARKER: Final = "="
"""In place of a parameter: the task has been left to the one whose result this is; with
LEFT_OUT or KEPT behind it, to a group."""
GROUP_MARKERS: Final = SKIP_FAILED_MARKER + KEEP_FAILED_MARKER
"""Before the name of a parameter: it gets a list, of a group; failed members are left out
of it, or stand in it as their errors."""


class Role(enum.Enum):
    STEP = "step"
    ERROR_HANDLER = "rescue"  # is there for a failure
    MEMBER = "member"  # of a group, or a step on the way to one


@attrs.frozen
class TaskNode:
    """One task. after: number of the node that it waits for, and on what. takes: the parameter that gets its result;
    empty: none, but ``current().parents`` has it; None: nothing."""

    task: BoundTask[..., Any]
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    after: tuple[int, str] | None = None
    result_to: str | None = None
    role: Role = Role.STEP

    @property
    def name(self) -> str:
        return self.task.name

    @property
    def result_hint(self) -> Any:
        """Its type hint."""
        return self.task.definition.result_hint

    @property
    def order_key(self) -> str | None:
        key = self.task.chosen.get("order_key")
        if not callable(key):
            return key
        if self.result_to:  # with a result among its arguments it is refused
            return None
        made: str | None = self.task.definition.parameters.call_with_arguments(key, self.args, self.kwargs)
        return made

    def shift(self, by: int, after: tuple[int, str] | None, since: int = 0) -> TaskNode:
        """Where the numbers from ``since`` on have risen. after: what it waits for, if it has waited for nothing."""
        if self.after is not None:
            number, on = self.after
            after = (number + by if number >= since else number, on)
        return attrs.evolve(self, after=after)

    def spec(self, ids: Sequence[str], id: str) -> TaskSpec:
        spec = self.task.call(self.args, self.kwargs, (self.result_to or "").lstrip(GROUP_MARKERS) or None)
        edges = [*spec.depends_on]
        if self.after is not None:
            number, on = self.after
            edges.append(After(ids[number], on, self.result_to))  # type: ignore[arg-type]
        return attrs.evolve(spec, id=id, depends_on=tuple(edges))


@attrs.frozen
class GroupNode:
    """A group. members, steps: numbers of nodes, see ``GroupSpec``. failed: what
    becomes of failed members, see ``group``."""

    name: str
    members: tuple[int, ...]
    steps: tuple[int, ...]
    result_hint: Any
    failed: str
    role: Role = Role.STEP

    def shift(self, by: int, _after: tuple[int, str] | None, since: int = 0) -> GroupNode:
        members, steps = (tuple([number + by for number in numbers]) for numbers in (self.members, self.steps))
        return attrs.evolve(self, members=members, steps=steps)


Nodes = tuple[TaskNode | GroupNode, ...]
