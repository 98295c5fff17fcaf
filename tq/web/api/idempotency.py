"""``Idempotency-Key``: who has not heard the answer to a change asks for it again, and it is not done twice.

The key of a submit is that of its tasks (``tasks.py``), and workers number what they ask. Of all others the
cluster notes which request came with a key. That has an operation with an id made of both, to which the
brokers answer as they did the first time. So has what a form of the page asks, which is known by a field ``once``.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from hashlib import sha256
from typing import Any, Final

import attrs

from tq import limits
from tq.auth.permissions import Permission, QueueScope, note_prefix
from tq.client.async_client import AsyncClient
from tq.client.to_json import to_json_value
from tq.errors import PermissionDenied, Unsupported
from tq.web.api.operations import Operation
from tq.web.api.tasks import IdempotencyKeyReused
from tq.web.request_context import RequestContext

KEY_TTL_S: Final = limits.TOMBSTONE_KEEP_MS_DEFAULT / 1000
CREATED: Final = 201


async def apply_idempotency_key(
    context: RequestContext, caller: str | None, operation: Operation, arguments: Mapping[str, Any]
) -> tuple[RequestContext, bool]:
    """Return the context for an idempotent request, and whether the request was seen before.

    ``caller`` is the API key that came with the request. Raises OtherContent if the caller has used the same
    ``Idempotency-Key`` for a different request.
    """
    if context.idempotency_key is None or operation.method != "POST" or operation.permissions is Permission.WORK:
        return context, False
    if operation.name == "submit_tasks":
        return context, False
    note = _hash(f"{caller} {context.idempotency_key}")
    content = _hash(_serialize_request(operation.name, arguments))
    is_known = False
    try:
        name = await _get_key_prefix(context) + note
        if CREATED in operation.statuses:
            _index, (known,) = await context.client.notes([name])
            is_known = known is not None
        (place,) = await context.client.change_notes([("count", name, content, KEY_TTL_S)])
    except (PermissionDenied, Unsupported):  # a read-only key, or brokers of an earlier release
        place = 1
    if place > 1:
        raise IdempotencyKeyReused(
            "this Idempotency-Key was already used for a different request. Use a new key for each request"
        )
    return attrs.evolve(context, client=context.client.once(note + content)), is_known


async def _get_key_prefix(context: RequestContext) -> str:
    """Return the prefix under which the caller may write notes.

    Keys that may write any note use no prefix, so that they find the notes that earlier releases have written.
    """
    who = await context.client.who_am_i()
    may_write_any = QueueScope(who.queues).is_unrestricted and not {"submit", "work"}.isdisjoint(who.permissions)
    return "" if may_write_any else note_prefix(who.name)


def apply_form_token(client: AsyncClient, once: str, name: str, arguments: Mapping[str, Any]) -> AsyncClient:
    """For what a form asks. once: what makes the form known again, if somebody clicks twice; the same form with other
    content asks for something else."""
    return client.once(_hash(once + _serialize_request(name, arguments))) if once else client


def _serialize_request(name: str, arguments: Mapping[str, Any]) -> str:
    return json.dumps([name, to_json_value(arguments, bytes.hex)], sort_keys=True)


def _hash(text: str) -> str:
    return sha256(text.encode()).hexdigest()
