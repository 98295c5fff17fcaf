"""Resolve the IDs that a submission refers to.

An ID resolves to the original task if its item was a duplicate, and to the latest replacement if it was debounced.
"""

from __future__ import annotations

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
