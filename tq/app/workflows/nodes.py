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
        """The call's ``order_key`` option, or None if it has none or the key cannot be computed yet.

        The option is either a string or a function that computes the key from the call's arguments.
        """
        key = self.task.chosen.get("order_key")
        if not callable(key):
            return key
        # One argument is an earlier task's result, which is not known yet. Submitting such a call is rejected.
        if self.result_to:
            return None
        computed_key: str | None = self.task.definition.parameters.call_with_arguments(key, self.args, self.kwargs)
        return computed_key

    def shift(self, offset: int, default_after: tuple[int, str] | None, shared_count: int = 0) -> TaskNode:
        """Return a copy of this node for a larger workflow, in which its workflow's nodes start ``offset`` positions
        later.

        The index of the node's dependency moves by ``offset``, unless it is among the first ``shared_count`` nodes,
        which both workflows share. A node without a dependency gets the dependency ``default_after``.
        """
        if self.after is not None:
            index, condition = self.after
            return attrs.evolve(self, after=(index + offset if index >= shared_count else index, condition))
        return attrs.evolve(self, after=default_after)

    def spec(self, ids: Sequence[str], id: str) -> TaskSpec:
        """Build the node's ``TaskSpec`` with the given ``id``. ``ids`` has the IDs of all nodes, by index."""
        # The parameter that will receive the dependency's result has no argument yet. Its name may start with a marker
        # character, which tells the worker how to treat a group's failed members.
        result_parameter = (self.result_to or "").lstrip(GROUP_MARKERS) or None
        spec = self.task.call(self.args, self.kwargs, result_parameter)
        dependencies = [*spec.depends_on]
        if self.after is not None:
            index, condition = self.after
            dependencies.append(After(ids[index], condition, self.result_to))  # type: ignore[arg-type]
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

    def shift(self, offset: int, _default_after: tuple[int, str] | None, _shared_count: int = 0) -> GroupNode:
        """Return a copy of this group for a larger workflow, in which its members are ``offset`` positions later.

        A group has no dependency of its own, so the other parameters exist only to match ``TaskNode.shift``.
        """
        members, steps = (tuple([index + offset for index in indexes]) for indexes in (self.members, self.steps))
        return attrs.evolve(self, members=members, steps=steps)


Nodes = tuple[TaskNode | GroupNode, ...]
