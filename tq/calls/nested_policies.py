"""Rejects a nested group whose ``failed`` argument would have no effect.

The policy is applied by the reader of a group's results. A group that is a member's result has no reader of its own, so
it follows the policy of the outermost group whose results contain it.
"""

from __future__ import annotations

from tq.calls.nodes import GroupNode, Nodes
from tq.errors import InvalidRequest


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
