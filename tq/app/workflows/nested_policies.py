"""Warns if a nested group's ``failed`` argument has no effect.

The policy is applied by the reader of a group's results. A group that is a member's result has no reader of its own, so
it follows the policy of the outermost group whose results contain it.
"""

from __future__ import annotations

from typing import Final

from tq.app.workflows.nodes import GroupNode, Nodes
from tq.util.warn_once import OnceLogger

_IGNORED_POLICIES: Final = OnceLogger()
_MESSAGE: Final = (
    'failed="%s" has no effect on the group that contains %s, because its results are part of an outer group with '
    'failed="%s". Add a task after the inner group with `.then(...)`, or set `failed` on the outer group instead.'
)


def warn_about_ignored_policies(nodes: Nodes) -> None:
    inherited: dict[int, str] = {}
    for index in reversed(range(len(nodes))):  # A group comes after its members.
        node = nodes[index]
        if isinstance(node, GroupNode) and node.members:
            policy = inherited.get(index, node.failed)
            inherited.update({member: policy for member in node.members if isinstance(nodes[member], GroupNode)})
            if node.failed not in ("stop", policy):
                name = nodes[node.members[0]].name
                _IGNORED_POLICIES.warn((name, node.failed, policy), _MESSAGE, node.failed, name, policy)
