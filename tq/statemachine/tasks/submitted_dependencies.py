"""Resolves the IDs on which a submission depends, and orders a batch so that each item follows its dependencies.

An ID resolves to the original task if its item was a duplicate, and to the latest replacement if it was debounced.
Ordering takes linear time.
"""

from collections.abc import Iterable, Mapping, Sequence

from tq.model.task_spec import Spec
from tq.statemachine.tasks import debounce
from tq.store.txn import ReadTxn

RootCause = tuple[bytes, str]
"""The ID of the item that caused a rejection, which may be a dependency, and the error message."""


def with_resolved_parents(spec: Spec, targets: Mapping[bytes, bytes]) -> Spec:
    """Return ``spec`` with its dependencies redirected according to ``targets``, a map from old ID to new ID."""
    if not targets:
        return spec
    return spec._replace(
        depends_on=tuple(sorted({(targets.get(parent, parent), condition) for parent, condition in spec.depends_on})),
        # Inputs are the parents whose results the task receives as arguments.
        inputs=tuple([(targets.get(parent, parent), parameter) for parent, parameter in spec.inputs]),
    )


class IdResolver:
    """The outcome of each item in one submission. It is filled in as items are validated in dependency order."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        # For each submitted ID: itself if the item is new, the original's ID if it is a duplicate, or None if rejected.
        self._actual_ids: dict[bytes, bytes | None] = {}
        self._root_causes: dict[bytes, RootCause] = {}  # For each rejected ID, the item at fault and its error.

    def accept(self, id: bytes, target: bytes) -> None:
        """Record that the item ``id`` was accepted as ``target``, which is the original if it is a duplicate."""
        self._actual_ids[id] = target

    def reject(self, id: bytes, message: str) -> None:
        """Mark an ID as rejected. The first message for an ID is kept."""
        self._actual_ids[id] = None
        self._root_causes.setdefault(id, (id, message))

    def reject_because_of(self, id: bytes, cause: RootCause) -> None:
        """Mark an ID as rejected, unless another item with that ID was accepted."""
        self._actual_ids.setdefault(id, None)
        self._root_causes[id] = cause

    def find_rejection(self, ids: Iterable[bytes]) -> RootCause | None:
        """Return why the first rejected item among ``ids`` was rejected, or None if none of them was."""
        # A rejected ID maps to None. An ID from outside this submission is not in the map, and counts as accepted.
        return next((self._root_causes[id] for id in ids if self._actual_ids.get(id, id) is None), None)

    def get(self, id: bytes) -> bytes | None:
        """Return the ID under which an item was accepted, or None if it was rejected or is unknown."""
        return self._actual_ids.get(id)

    def resolve(self, id: bytes) -> bytes:
        """Return the ID of the task or group that ``id`` now refers to."""
        return debounce.find_replacement(self._txn, self._actual_ids.get(id) or id)

    def resolve_many(self, ids: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return ``{submitted ID: actual ID}`` for each of ``ids`` whose work is done by a task with a different ID."""
        originals = {id: original for id in ids if (original := self._actual_ids.get(id)) and original != id}
        replacements = debounce.find_replacements(self._txn, [originals.get(id, id) for id in ids])
        # The original of a duplicate may itself have been replaced.
        return replacements | {id: replacements.get(original, original) for id, original in originals.items()}


# ---- The order of a batch ----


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
