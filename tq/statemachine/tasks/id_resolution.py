"""Which task or group is meant by an id that a submission names: that of its own item, the first one if this was a
duplicate, and the last one if others have taken its place since (``debounce.py``)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from tq.model.task_spec import Spec
from tq.statemachine.tasks import debounce
from tq.store.txn import ReadTxn

Blame = tuple[bytes, str]
"""Why something was refused: id of what is to blame, which may be another one that it needs, and what is wrong."""


def resolved(spec: Spec, targets: Mapping[bytes, bytes]) -> Spec:
    """Return the task with each parent that is a key of ``targets`` replaced by its value."""
    if not targets:
        return spec
    return spec._replace(
        depends_on=tuple(sorted({(targets.get(parent, parent), on) for parent, on in spec.depends_on})),
        inputs=tuple([(targets.get(parent, parent), to) for parent, to in spec.inputs]),
    )


class References:
    """Of one submission. Filled while its items are judged, each behind those that it names."""

    def __init__(self, txn: ReadTxn) -> None:
        self._txn = txn
        self._found: dict[bytes, bytes | None] = {}  # None: it was refused
        self._blames: dict[bytes, Blame] = {}

    def put(self, id: bytes, found: bytes) -> None:
        self._found[id] = found

    def refuse(self, id: bytes, why: str) -> None:
        """Nothing is meant by it. The first reason stands."""
        self._found[id] = None
        self._blames.setdefault(id, (id, why))

    def blame(self, id: bytes, blame: Blame) -> None:
        """It is refused for this, unless another item with the id was taken."""
        self._found.setdefault(id, None)
        self._blames[id] = blame

    def refused(self, ids: Iterable[bytes]) -> Blame | None:
        """Of the first of these that was refused."""
        return next((self._blames[id] for id in ids if self._found.get(id, id) is None), None)

    def get(self, id: bytes) -> bytes | None:
        """What became of an item; None: it was refused, or there is none."""
        return self._found.get(id)

    def resolve(self, id: bytes) -> bytes:
        """Whom it means now."""
        return debounce.heir(self._txn, self._found.get(id) or id)

    def targets(self, ids: Sequence[bytes]) -> dict[bytes, bytes]:
        """Map those of ``ids`` that now refer to another task to that task. This is ``resolve`` for many IDs."""
        items = {id: item for id in ids if (item := self._found.get(id)) and item != id}
        heirs = debounce.heirs(self._txn, [items.get(id, id) for id in ids])
        return heirs | {id: heirs.get(item, item) for id, item in items.items()}
