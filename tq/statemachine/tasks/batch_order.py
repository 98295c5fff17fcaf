"""Order the items of a batch so that each is validated after its dependencies. This takes linear time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence


def sort_topologically(parents: Mapping[bytes, Sequence[bytes]]) -> tuple[list[bytes], dict[bytes, list[bytes]]]:
    """Return the keys of ``parents`` in dependency order, and a cycle for each key that is part of one.

    Independent keys keep their order, and parents that are not keys are ignored. The cycle reported for a key may be
    another one in the same strongly connected component. This is Gabow's path-based algorithm.
    """
    order: list[bytes] = []
    cycles: dict[bytes, list[bytes]] = {}
    # The order in which the search first visited each node.
    preorder: dict[bytes, int] = {}
    stack: list[bytes] = []  # Visited nodes whose component is still open.
    roots: list[bytes] = []  # The root of each open component.
    # The nodes whose strongly connected component is complete.
    done: set[bytes] = set()
    for first in parents:
        if first in done:
            continue
        path = {first: iter(parents[first])}  # The search path. Each node depends on the next.
        while path:
            node, remaining = next(reversed(path.items()))
            # This is the first visit to the node. It counts as a component of its own until a cycle merges it with
            # others.
            if node not in preorder:
                preorder[node] = len(preorder)
                stack.append(node)
                roots.append(node)
            parent = next(remaining, None)
            if parent is None:
                del path[node]
                order.append(node)
                # All parents have been visited. If the node is still a root, its component is complete.
                if roots[-1] == node:
                    roots.pop()
                    _pop_component(stack, node, cycles, done)
            elif parent in preorder and parent not in done:
                # The parent belongs to an unfinished component, so this edge closes a cycle. Merge the components on
                # that cycle.
                while preorder[roots[-1]] > preorder[parent]:
                    roots.pop()
                # The search path from the parent to this node is a cycle. Record it for the nodes that have none yet.
                if parent in path and node not in cycles:
                    names = list(path)
                    cycle = names[names.index(parent) :]
                    cycles |= {name: cycle for name in cycle if name not in cycles}
            # The parent has not been visited yet, so descend into it.
            elif parent in parents and parent not in done:
                path[parent] = iter(parents[parent])
    return order, cycles


def _pop_component(stack: list[bytes], first: bytes, cycles: dict[bytes, list[bytes]], done: set[bytes]) -> None:
    """Pop the strongly connected component whose root is ``first`` off the search stack, and add its nodes to ``done``.

    ``cycles`` maps a node to a dependency cycle that can be shown in its error. The search has already recorded a cycle
    for some nodes of any component with several nodes. The component's other nodes are given the same cycle.
    """
    start = len(stack) - 1
    while stack[start] != first:
        start -= 1
    component = stack[start:]
    del stack[start:]
    done.update(component)
    if len(component) > 1:
        cycle = next(cycles[name] for name in component if name in cycles)
        for name in component:
            cycles.setdefault(name, cycle)
