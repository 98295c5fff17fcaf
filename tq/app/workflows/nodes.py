"""The nodes that a workflow consists of.

Nodes are kept in dependency order: each one waits only for earlier nodes, and a group comes after its members.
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
"""Replaces a parameter name to mark the input as the result of a workflow that the task returned.

If that workflow ends in a group, one of the ``GROUP_MARKERS`` may follow.
"""
GROUP_MARKERS: Final = SKIP_FAILED_MARKER + KEEP_FAILED_MARKER
"""The prefixes of a parameter name that receives a group's results. Failed members are skipped or kept as errors."""


class Role(enum.Enum):
    """The part that a node plays in its workflow."""

    STEP = "step"
    ERROR_HANDLER = "rescue"  # Runs only if an earlier task fails.
    MEMBER = "member"  # Belongs to a group, either directly or as part of a member's chain.


@attrs.frozen
class TaskNode:
    """One task call in a workflow.

    Attributes:
        after: The index of the node that this one waits for, and the outcome that it requires.
        result_to: The parameter that receives that node's result. With an empty string, the result appears only in
            ``current().parents``. With None, it is not passed at all.
    """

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
        """The task's declared result type."""
        return self.task.definition.result_hint

    @property
    def order_key(self) -> str | None:
        """The call's order key, or None if it has none or the key cannot be computed yet."""
        key = self.task.chosen.get("order_key")
        if not callable(key):
            return key
        if self.result_to:  # The key would depend on an unknown result, which submission rejects.
            return None
        computed_key: str | None = self.task.definition.parameters.call_with_arguments(key, self.args, self.kwargs)
        return computed_key

    def shift(self, offset: int, after: tuple[int, str] | None, since: int = 0) -> TaskNode:
        """Return a copy of this node with its dependency's index adjusted, for merging into a larger workflow.

        An index of ``since`` or more increases by ``offset``. A node without a dependency gets ``after`` as its
        dependency.
        """
        if self.after is not None:
            index, on = self.after
            after = (index + offset if index >= since else index, on)
        return attrs.evolve(self, after=after)

    def spec(self, ids: Sequence[str], id: str) -> TaskSpec:
        """Build the node's ``TaskSpec`` with the given ``id``. ``ids`` has the IDs of all nodes, by index."""
        spec = self.task.call(self.args, self.kwargs, (self.result_to or "").lstrip(GROUP_MARKERS) or None)
        dependencies = [*spec.depends_on]
        if self.after is not None:
            index, on = self.after
            dependencies.append(After(ids[index], on, self.result_to))  # type: ignore[arg-type]
        return attrs.evolve(spec, id=id, depends_on=tuple(dependencies))


@attrs.frozen
class GroupNode:
    """A group in a workflow.

    Attributes:
        members: The indexes of the nodes whose results form the group's result.
        steps: The indexes of intermediate nodes, which the group only waits for. See ``GroupSpec``.
        failed: The policy for failed members. See ``group``.
    """

    name: str
    members: tuple[int, ...]
    steps: tuple[int, ...]
    result_hint: Any
    failed: str
    role: Role = Role.STEP

    def shift(self, offset: int, _after: tuple[int, str] | None, since: int = 0) -> GroupNode:
        """Return a copy whose member indexes have increased by ``offset``."""
        members, steps = (tuple([index + offset for index in indexes]) for indexes in (self.members, self.steps))
        return attrs.evolve(self, members=members, steps=steps)


Nodes = tuple[TaskNode | GroupNode, ...]
