"""Keeps a cancellation or an erasure from missing a task that is still in a framework's outbox."""

from collections.abc import Callable, Collection, Generator
from typing import Any, Final

from tq.client.ids import to_text
from tq.errors import InvalidState, NotFound
from tq.model.task_spec import Spec

Target = bytes | str
"""The ID of a task or group, or a unique key."""

OUTBOX_SEARCHES: Final[list[Callable[[Collection[Target]], set[Target] | None]]] = []
"""Framework hooks that return the targets that are in their outbox, or None if they have no outbox."""
OWNER_SEARCHES: Final[list[Callable[[str], list[Spec] | None]]] = []
"""Hooks that return an owner's tasks that are waiting in their outbox, or None if they have no outbox."""


def search_outbox(targets: Collection[Target]) -> set[Target] | None:
    """Return the targets that are waiting in an outbox, or None if there is no outbox to search.

    The caller must ask the brokers again about the others, because a relay may have just delivered them.
    """
    return next((found for search in OUTBOX_SEARCHES if (found := search(targets)) is not None), None)


def is_unknown(error: BaseException | None) -> bool:
    return isinstance(error, NotFound) and not error.detail.get("purged")


def in_outbox_error(target: Target) -> InvalidState:
    name = f"task {to_text(target)}" if isinstance(target, bytes) else f"the task with the unique key {target!r}"
    return InvalidState(
        f"{name} is still in the outbox, and will run. Nothing was changed. Repeat this call after the transaction has "
        "committed and the task has been sent",
        detail={"is_in_outbox": True},
    )


def unless_in_outbox[T](target: Target, call: Callable[[], Generator[Any, Any, T]]) -> Generator[Any, Any, T]:
    """Run ``call``, but raise ``InvalidState`` instead of ``NotFound`` if ``target`` is in an outbox."""
    try:
        return (yield from call())
    except NotFound as error:
        if not is_unknown(error) or (found := search_outbox([target])) is None:
            raise
    if found:
        raise in_outbox_error(target)
    return (yield from call())
