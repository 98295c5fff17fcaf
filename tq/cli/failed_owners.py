"""Finds the task that has returned a step's workflow and has failed. A retry of only the step does not resume it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Final

from tq.cli.continuing_steps import IDS_CHECKED_MAX, collect_notes
from tq.diagnosis.tasks import advise
from tq.errors import InvalidState, NotFound, PermissionDenied
from tq.model.enums import NO_PARTS

if TYPE_CHECKING:
    from tq.client.sync_client import Client

NESTING_MAX: Final = 20


def suggest_owner_retries(client: Client, ids: Sequence[str]) -> list[str]:
    """Return a note for each failed task that has returned the workflow of one of the first few ``ids``."""
    notes, _is_partial = collect_notes(_build_notes(client, ids))
    return notes


def _build_notes(client: Client, ids: Sequence[str]) -> Iterator[str]:
    seen: set[str] = set()
    for id in islice(ids, IDS_CHECKED_MAX):
        if owners := list(islice(_iter_failed_owners(client, id), NESTING_MAX)):
            step, owner, state = owners[-1]
            if owner not in seen:
                seen.add(owner)
                yield str(advise("failed_owner", {}, owner=owner, state=state, step=step))


def _iter_failed_owners(client: Client, id: str) -> Iterator[tuple[str, str, str]]:
    """Yield a step's ID, and the ID and state of the failed task that has returned it, from the inside out."""
    try:
        while (owner := client.workflow(id, enclosing=True).returned_by) is not None:
            info = client.get(owner, parts=NO_PARTS)
            if not info.ended or info.state == "completed":
                return
            yield id, owner, info.state
            id = owner
    except NotFound, InvalidState, PermissionDenied:  # The task is in no workflow that this key may read.
        return
