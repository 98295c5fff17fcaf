"""The pages of API keys and the audit log."""

from __future__ import annotations

from typing import Any, Final

from starlette.responses import Response

from tq.auth import api_keys
from tq.auth.permissions import ROLE_CHOICES, from_roles, names_of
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
        "keys.html",
        keys=list(reversed(keys)),
        new_key=new_key,
        roles=roles,
        next_key=api_keys.new(RealRandom()).text,
    )


async def create_key(page: PageRequest) -> Response:
    """Create an API key with the secret that ``show_keys`` has embedded in the form, and show that secret.

    If a double click submits the form twice, both responses therefore show the same secret.
    """
    form = await read_form(page.request)
    key = form.pop("key", [None])[0]
    try:
        new_key = await page.context.client.create_key(**OPERATIONS_BY_NAME["create_key"].parse_form(form), key=key)
    except (Conflict, InvalidRequest) as error:
        return page.site.redirect_with_error("/keys", capitalize_first(error.message))
    return await show_keys(page, new_key)


async def show_audit_log(page: PageRequest) -> Response:
    skip = get_int_parameter(page.request, "skip")
    end = skip + ROWS_SHOWN
    changes = await page.context.client.audit(limit=end + 1)
    # An older page would shift with every new entry, and each refresh would read all newer ones.
    return page.render("audit.html", changes=changes[skip:end], next=len(changes) > end and end, is_live=not skip)
