"""Signing in and out, and the pages of API keys and the audit log."""

from __future__ import annotations

from contextlib import AsyncExitStack
from typing import Any, Final

from starlette.requests import Request
from starlette.responses import Response

from tq.auth import api_keys
from tq.auth.permissions import ROLE_CHOICES, from_roles, names_of
from tq.errors import TqError, WrongHost
from tq.system import RealRandom
from tq.web.api.http import read_form
from tq.web.api.routes import OPERATIONS_BY_NAME
from tq.web.ui.health_summary import (
    capitalize_first,
)
from tq.web.ui.site import PageRequest, Site, sanitize_redirect

LIST_KEYS_TIMEOUT_S: Final = 5
"""How long the API keys page waits for the leader. The page has nothing to show without the leader's response."""


async def sign_in(site: Site, request: Request) -> Response:
    """Show the sign-in form, or exchange the submitted API key for a login cookie and redirect to the ``next``
    page.
    """
    next_ = sanitize_redirect(request.query_params.get("next", "/"))
    login_error = ""
    try:
        # Reject requests from other sites. A wrong Host header gets an error page, and other errors appear in the
        # form.
        site.api.check_page_request(request)
        if request.method == "POST":
            form = await read_form(request)
            next_ = sanitize_redirect(form.get("next", ["/"])[0])
            key = form.get("key", [""])[0].strip()
            async with AsyncExitStack() as stack:
                context = await site.api.open_context(stack, key, request)
                login = await context.client.log_in()
            response = site.redirect(next_)
            site.api.logins.set_cookie(login, response, is_secure=_is_secure(request))
            return response
    except WrongHost as error:
        return site.show_error(request, error)
    except TqError as error:
        login_error = capitalize_first(error.message)
    return site.render(request, None, "login.html", 401 if login_error else 200, login_error=login_error, next=next_)


async def sign_out(site: Site, request: Request) -> Response:
    """Delete the login cookie and redirect to the sign-in page. A request from another site is rejected."""
    try:
        site.api.check_page_request(request)
    except TqError as error:
        return site.show_error(request, error)
    response = site.redirect("/login")
    site.api.logins.delete_cookie(request.cookies, response)
    return response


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
    """Create an API key from the submitted form, and show its secret.

    The secret was generated when the form was rendered, and comes back in the field ``key``. If a double click
    submits the form twice, both responses therefore show the same secret.
    """
    form = await read_form(page.request)
    key = form.pop("key", [None])[0]
    new_key = await page.context.client.create_key(**OPERATIONS_BY_NAME["create_key"].parse_form(form), key=key)
    return await show_keys(page, new_key)


async def show_audit_log(page: PageRequest) -> Response:
    changes = await page.context.client.audit()
    return page.render("audit.html", changes=changes)


def _is_secure(request: Request) -> bool:
    """Return whether the browser used HTTPS, even if a proxy has not reported that."""
    return request.url.scheme == "https" or request.headers.get("origin", "").startswith("https:")
