"""The nodes that a workflow consists of.

A workflow is a flat tuple of nodes, each a task or a group, that refer to each other by index. Nodes are kept in
dependency order: each one waits only for earlier nodes, and a group comes after its members.
"""

import enum
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from itertools import takewhile
from typing import Any, NamedTuple, Unpack

import attrs

from tq.calls.arguments import snapshot
from tq.calls.definition import Definition, TaskCall
from tq.calls.interfaces import AppInterface
from tq.calls.options import Options
from tq.client.ids import TaskId, to_bytes
from tq.client.models import TaskInfo
from tq.client.specs import After, TaskSpec, with_dependencies
from tq.errors import InvalidRequest
from tq.model.enums import PROMISE_KEY_HEADER
from tq.model.workflow_parts import GROUP_MARKERS, KEEP_FAILED_MARKER, SKIP_FAILED_MARKER
from tq.util.user_keys import KeyValue, as_key

Encoded = tuple[str, bytes]
"""The content type and the payload of a call."""


class Role(enum.Enum):
    """The part that a node plays in its workflow."""

    STEP = "step"
    ERROR_HANDLER = "rescue"  # Runs only if an earlier task fails.
    MEMBER = "member"  # Belongs to a group, either directly or as part of a member's chain.


class ResultParameter(NamedTuple):
    """The parameter through which a task receives the result of the task or group before it.

    Specs and the broker store it as one string, the marker followed by the name.

    Attributes:
        marker: For a group's results, one of the ``GROUP_MARKERS``, which determines whether failed members are skipped
            or kept as errors. It is empty for a task's result. The low-level client does not report groups,
            so it can also be empty for a group.
        name: The name in the function's signature. It is empty if the result is not passed as an argument.
    """

    marker: str
    name: str

    @classmethod
    def for_group(cls, name: str, *, keeps_failed: bool) -> ResultParameter:
        return cls(KEEP_FAILED_MARKER if keeps_failed else SKIP_FAILED_MARKER, name)

    @classmethod
    def parse(cls, encoded: str) -> ResultParameter:
        name = encoded.lstrip(GROUP_MARKERS)
        return cls(encoded.removesuffix(name), name)

    def encode(self) -> str:
        return self.marker + self.name

    @property
    def is_group(self) -> bool:
        return bool(self.marker)

    @property
    def skips_failed(self) -> bool:
        return self.marker.startswith(SKIP_FAILED_MARKER)


class NodeTask:
    """The base class of ``BoundTask``, with the members that workflows use. ``BoundTask`` documents them."""

    app: AppInterface
    definition: Definition
    chosen: Mapping[str, Any]

    @property
    @abstractmethod
    def name(self) -> str: ...

    @property
    @abstractmethod
    def queue(self) -> str: ...

    @abstractmethod
    def options(self, **changes: Unpack[Options]) -> NodeTask: ...

    @abstractmethod
    def call(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any], takes: str | None, encoded: Encoded | None = None
    ) -> TaskSpec: ...

    @abstractmethod
    def decode(self, info: TaskInfo) -> Any: ...


@attrs.frozen
class TaskNode:
    """One task call in a workflow.

    Attributes:
        args, kwargs: Copies of the arguments, from which the call's keys and its identity are computed.
        encoded: The arguments as they were serialized when the call was prepared.
        after: The index of the node that this one waits for, and the outcome that it requires.
        result_to: The encoded ``ResultParameter`` for that node's result. With an empty name, the result appears only
            in ``current().parents``. With None, it is not passed at all.
    """

    task: NodeTask
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    encoded: Encoded = attrs.field(eq=False, repr=False)
    after: tuple[int, str] | None = None
    result_to: str | None = None
    role: Role = Role.STEP

    @classmethod
    def prepare(
        cls,
        task: NodeTask,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        after: tuple[int, str] | None = None,
        result_to: str | None = None,
        role: Role = Role.STEP,
    ) -> TaskNode:
        """Return a node that later changes to the arguments do not affect. Raises ``InvalidRequest``."""
        if result_to and (name := ResultParameter.parse(result_to).name):
            encoded = task.definition.encode_call(args, kwargs, name)
        else:
            encoded = task.definition.encode_call(args, kwargs)
        return cls(task, snapshot(args), snapshot(kwargs), encoded, after, result_to, role)

    @property
    def name(self) -> str:
        return self.task.name

    @property
    def explicit_id(self) -> str | None:
        """The task's ``id`` option, or None if tq chooses its ID."""
        return self.task.chosen.get("id")

    @property
    def call(self) -> TaskCall:
        """The call without its options."""
        name = ResultParameter.parse(self.result_to).name if self.result_to else None
        return TaskCall(self.task.definition, self.args, self.kwargs, name or None)

    @property
    def promise_key(self) -> str | None:
        """The key of the promise that this node requests, or None if it has no key or is not a promise."""
        options = self.task.chosen
        return (options.get("headers") or {}).get(PROMISE_KEY_HEADER) if options.get("promise") else None

    @property
    def result_hint(self) -> Any:
        """The task's declared result type."""
        return self.task.definition.result_hint

    @property
    def order_key(self) -> str | None:
        """The call's ``order_key`` option, or None if it has none or the key cannot be computed yet."""
        key = self.task.chosen.get("order_key")
        if not callable(key):
            return key
        parameters, result_parameter = self.task.definition.parameters, self.call.result_to
        if result_parameter is not None and parameters.needs_argument(key, result_parameter):
            return None  # Submitting such a call is rejected.
        computed_key: KeyValue | None = parameters.call_with_arguments(key, self.args, self.kwargs, result_parameter)
        return as_key(computed_key)

    def shift(self, offset: int, default_after: tuple[int, str] | None, shared_count: int = 0) -> TaskNode:
        """Return this node as it appears in a larger workflow, where ``offset`` more nodes precede it.

        The first ``shared_count`` nodes are common to both workflows and keep their indexes. A node without a
        dependency gets the dependency ``default_after``.
        """
        if self.after is not None:
            index, condition = self.after
            return attrs.evolve(self, after=(index + offset if index >= shared_count else index, condition))
        return self if default_after is None else attrs.evolve(self, after=default_after)

    def as_member(self) -> TaskNode:
        # A large group calls this for every member, and `attrs.evolve` takes three times as long.
        return TaskNode(self.task, self.args, self.kwargs, self.encoded, self.after, self.result_to, Role.MEMBER)

    def own_spec(self) -> TaskSpec:
        """Build the ``TaskSpec`` of this call, without its ID and its place in the workflow."""
        return self.task.call(self.args, self.kwargs, self.call.result_to, self.encoded)

    def spec(self, nodes: Nodes, ids: Sequence[str], id: str) -> TaskSpec:
        """Build the ``TaskSpec`` that submits this call with the task ID ``id``.

        ``nodes`` and ``ids`` list all nodes of the workflow and their IDs, and supply the node's dependencies.
        """
        spec = self.own_spec()
        dependencies = [*spec.depends_on]
        for position, (index, condition) in enumerate(list_dependencies(nodes, self)):
            if position and to_bytes("id", ids[index]) in map(_id_of, spec.depends_on):
                continue  # The call has its own dependency on the step before its tolerant group.
            result_to = None if position else self.result_to
            dependencies.append(After(ids[index], condition, result_to))  # type: ignore[arg-type]
        return with_dependencies(spec, id, tuple(dependencies))

    def to_legacy_spec(self, ids: Sequence[str], spec: TaskSpec) -> TaskSpec:
        """Return the node's ``spec`` as clients before 0.10.0 send it, with ``after`` as the only added dependency."""
        if self.after is None:
            return spec
        index, condition = self.after
        own = takewhile(lambda dependency: _id_of(dependency) != to_bytes("id", ids[index]), spec.depends_on)
        legacy = After(ids[index], condition, self.result_to)  # type: ignore[arg-type]
        return attrs.evolve(spec, depends_on=(*own, legacy))


@attrs.frozen
class GroupNode:
    """A group in a workflow.

    Attributes:
        members: The indexes of the nodes whose results form the group's result.
        steps: The indexes of intermediate nodes, which the group only waits for. See ``GroupSpec``.
        failed: The policy for failed members. See ``group``.
        explicit_id: The ID that the workflow's idempotency key determines, or None if it has no key.
    """

    name: str
    members: tuple[int, ...]
    steps: tuple[int, ...]
    result_hint: Any
    failed: str
    role: Role = Role.STEP
    explicit_id: str | None = None

    def shift(self, offset: int, _default_after: tuple[int, str] | None, _shared_count: int = 0) -> GroupNode:
        """Return this group as it appears in a larger workflow. See ``TaskNode.shift``."""
        members, steps = (tuple([index + offset for index in indexes]) for indexes in (self.members, self.steps))
        return attrs.evolve(self, members=members, steps=steps)

    def as_member(self) -> GroupNode:
        return attrs.evolve(self, role=Role.MEMBER)


Nodes = tuple[TaskNode | GroupNode, ...]


def list_dependencies(nodes: Nodes, node: TaskNode) -> list[tuple[int, str]]:
    """Return the index and the required outcome of each node that a task waits for, beginning with its ``after``.

    A group that tolerates failed members only has to finish. It also finishes if the step before it fails and its
    members are skipped, so the task requires the success of that step too. ``after`` does not reflect either rule,
    because step histories and idempotency keys contain a hash of it.
    """
    if node.after is None:
        return []
    index, condition = node.after
    if condition == "failure" or not is_tolerant(nodes[index]):
        return [node.after]
    earlier: tuple[int, str] | None = node.after
    while earlier is not None and is_tolerant(nodes[earlier[0]]):
        earlier = _find_predecessor(nodes, earlier[0])
    return [(index, "done"), *([] if earlier is None else [earlier])]


def _id_of(dependency: TaskId | After) -> bytes:
    return to_bytes("depends_on", dependency.task if isinstance(dependency, After) else dependency)


def is_tolerant(node: TaskNode | GroupNode) -> bool:
    return isinstance(node, GroupNode) and node.failed != "stop"


def _find_predecessor(nodes: Nodes, group_index: int) -> tuple[int, str] | None:
    """Return the dependency with which a group begins, which is that of its first task."""
    node = nodes[group_index]
    while isinstance(node, GroupNode):
        if not node.members:
            return None
        node = nodes[min(node.members[:1] + node.steps[:1])]
    return node.after


# ---- Nested groups ----
#
# Rejects a nested group whose ``failed`` argument would have no effect.
#
# The policy is applied by the reader of a group's results. A group that is a member's result has no reader of its own,
# so it follows the policy of the outermost group whose results contain it.


def check_nested_policies(nodes: Nodes) -> None:
    inherited: dict[int, str] = {}
    for index in reversed(range(len(nodes))):  # A group comes after its members.
        node = nodes[index]
        if isinstance(node, GroupNode) and node.members:
            policy = inherited.get(index, node.failed)
            inherited.update({member: policy for member in node.members if isinstance(nodes[member], GroupNode)})
            if node.failed not in ("stop", policy):
                raise InvalidRequest(
                    f'the group that contains {nodes[node.members[0]].name} cannot have failed="{node.failed}", '
                    f'because its results are part of an outer group with failed="{policy}". Add a task after the '
                    "inner group with `.then(...)`, or set `failed` only on the outer group",
                    detail={"field": "failed"},
                )
