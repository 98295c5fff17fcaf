"""Reports a task as created if the broker has found only an earlier copy of the same call.

A call reaches the broker twice if its response was lost, or if a durable task replays it.
"""

from __future__ import annotations

from typing import Final
from uuid import UUID

from tq.client.models import Submitted

_RANDOM_ID_VERSION: Final = 7


def credit_own(item: Submitted, own_id: bytes) -> Submitted:
    """Report a duplicate as created if it has ``own_id``, which no other call can have used."""
    is_own = item.outcome == "duplicate" and item.raw_id == own_id
    return Submitted(item.raw_id, "created", item.state) if is_own else item


def credit_resent(item: Submitted, new_id: bytes) -> Submitted:
    """Apply ``credit_own`` to a broker's response, which omits the ID and state of a hidden task.

    ``new_id`` is an ID that the client has generated. ``Client.once`` derives it from a key, so an earlier
    call can have used it.
    """
    is_random = UUID(bytes=new_id).version == _RANDOM_ID_VERSION
    return credit_own(item, new_id) if is_random and item.state is not None else item
