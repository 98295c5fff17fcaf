"""Which task or group is meant by an id that a submission names: that of its own item, the first one if this was a
duplicate, and the last one if others have taken its place since (``debounce.py``)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from tq.model.task_spec import Spec
from tq.statemachine.tasks import debounce
from tq.store.txn import ReadTxn

RootCause = tuple[bytes, str]
"""Why something was refused: id of what is to blame, which may be another one that it needs, and what is wrong."""


def with_resolved_parents(spec: Spec, targets: Mapping[bytes, bytes]) -> Spec:
    """Return the task with each parent that is a key of ``targets`` replaced by its value."""
    if not targets:
        return spec
    return spec._replace(
        depends_on=tuple(sorted({(targets.get(parent, parent), on) for parent, on in spec.depends_on})),
        inputs=tuple([(targets.get(parent, parent), to) for parent, to in spec.inputs]),
    )


class IdResolver:
    """Of one submission. Filled while its items are judged, each behind those that it names."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self._targets: dict[bytes, bytes | None] = {}  # None: it was refused
        self._root_causes: dict[bytes, RootCause] = {}

    def accept(self, id: bytes, found: bytes) -> None:
        self._targets[id] = found

    def reject(self, id: bytes, why: str) -> None:
        """Nothing is meant by it. The first reason stands."""
        self._targets[id] = None
        self._root_causes.setdefault(id, (id, why))

    def reject_because_of(self, id: bytes, blame: RootCause) -> None:
        """It is refused for this, unless another item with the id was taken."""
        self._targets.setdefault(id, None)
        self._root_causes[id] = blame

    def find_rejection(self, ids: Iterable[bytes]) -> RootCause | None:
        """Of the first of these that was refused."""
        return next((self._root_causes[id] for id in ids if self._targets.get(id, id) is None), None)

    def get(self, id: bytes) -> bytes | None:
        """What became of an item; None: it was refused, or there is none."""
        return self._targets.get(id)

    def resolve(self, id: bytes) -> bytes:
        """Whom it means now."""
        return debounce.find_replacement(self._txn, self._targets.get(id) or id)

    def resolve_many(self, ids: Sequence[bytes]) -> dict[bytes, bytes]:
        """Map those of ``ids`` that now refer to another task to that task. This is ``resolve`` for many IDs."""
        items = {id: item for id in ids if (item := self._targets.get(id)) and item != id}
        heirs = debounce.find_replacements(self._txn, [items.get(id, id) for id in ids])
        return heirs | {id: heirs.get(item, item) for id, item in items.items()}
