"""The pages of API keys and the audit log."""

from collections.abc import Mapping
from typing import Any, Final

import attrs
from starlette.responses import Response

from tq.auth import api_keys
from tq.auth.permissions import ROLE_CHOICES, from_roles, names_of
from tq.client.async_client import AsyncClient
from tq.client.operations.api_keys import KeyInfo
from tq.errors import Conflict, InvalidRequest
from tq.system import RealRandom
from tq.web.api.http import read_form
from tq.web.api.routes import OPERATIONS_BY_NAME
from tq.web.ui.health_summary import capitalize_first
from tq.web.ui.parameters import ROWS_SHOWN, get_int_parameter
from tq.web.ui.site import PageRequest

LIST_KEYS_TIMEOUT_S: Final = 5
"""How long the API keys page waits for the leader. The page has nothing to show without the leader's response."""


async def show_keys(page: PageRequest, new_key: Any = None) -> Response:
    """Render the API keys page. ``new_key`` is a key that was just created, whose secret is shown once.

    The secret for the next key is generated now and embedded in the form. Submitting the form twice, as with a
    double click, therefore creates only one key.
    """
    keys = await page.context.client.list_keys(timeout=LIST_KEYS_TIMEOUT_S)
    roles = [(role, ", ".join(names_of(from_roles(role)))) for role in ROLE_CHOICES]
    return page.render(
        "keys.html", keys=list(reversed(keys)), new_key=new_key, roles=roles, next_key=api_keys.new(RealRandom()).text
    )


async def create_key(page: PageRequest) -> Response:
    """Create an API key with the secret that ``show_keys`` has embedded in the form, and show that secret.

    If a double click or a reload submits the form twice, both responses therefore show the same secret.
    """
    form = await read_form(page.request)
    key, client = form.pop("key", [None])[0], page.context.client
    try:
        arguments = OPERATIONS_BY_NAME["create_key"].parse_form(form)
        # The brokers accept a repeated request, but would record it in the audit log again.
        new_key = await _find_created(client, key, arguments) or await client.create_key(**arguments, key=key)
    except (Conflict, InvalidRequest) as error:
        return page.site.redirect_with_error("/keys", capitalize_first(error.message))
    return await show_keys(page, new_key)


async def _find_created(client: AsyncClient, key: str | None, arguments: Mapping[str, Any]) -> KeyInfo | None:
    """Return the active API key that an earlier submission of the same form has created."""
    if key is None:
        return None
    wanted = (api_keys.parse(key).id, arguments["name"], arguments.get("role"), None)
    for stored in await client.list_keys(timeout=LIST_KEYS_TIMEOUT_S):
        if (stored.id, stored.name, stored.role, stored.ended_at) == wanted:
            return attrs.evolve(stored, key=key)
    return None


async def show_audit_log(page: PageRequest) -> Response:
    skip = get_int_parameter(page.request, "skip")
    end = skip + ROWS_SHOWN
    changes = await page.context.client.audit(limit=end + 1)
    return page.render(
        "audit.html",
        changes=changes[skip:end],
        total=len(changes),
        previous=max(0, min(skip, len(changes)) - ROWS_SHOWN) if skip else None,
        next=len(changes) > end and end,
        is_live=not skip,  # An older page would shift with every new entry, and each refresh would read all newer ones.
    )
