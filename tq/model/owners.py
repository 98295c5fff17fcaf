"""A task's *owner*, such as a tenant, which is stored as the tag ``tq-owner:NAME``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tq import limits
from tq.model.names import check_name

OWNER_PREFIX: Final = "tq-owner:"
OWNER_CHARS_MAX: Final = limits.TAG_CHARS_MAX - len(OWNER_PREFIX)


def owner_tag(name: object) -> str:
    """Return the tag that marks an owner's tasks. Raises ``InvalidRequest`` unless ``name`` is a valid string."""
    return OWNER_PREFIX + check_name("owner", name, OWNER_CHARS_MAX)


def owner_of(tags: Iterable[str]) -> str | None:
    """Return the owner of a task that has these tags, or None."""
    for tag in tags:
        if tag.startswith(OWNER_PREFIX):
            return tag.removeprefix(OWNER_PREFIX)
    return None
