"""Serves the web UI to visitors who sign in with an API key. The brokers enforce that key's permissions."""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Final
from urllib.parse import urlencode, urlsplit

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from tq.errors import TqError, Unauthenticated, WrongHost
from tq.system import Clock
from tq.web.api.http import HttpApi, read_form
from tq.web.ui.health_summary import capitalize_first
from tq.web.ui.pages import ROUTES
from tq.web.ui.render import Renderer
from tq.web.ui.site import (
    PageHandler,
    PageRequest,
    Site,
    check_no_secret,
    get_masked_path,
    is_automatic_refresh,
    sanitize_redirect,
)

SIGN_OUT_TIMEOUT_S: Final = 5
SESSION_ENDED: Final = (
    "Your session has ended, because it expired, you signed out, or its API key expired or was revoked. Sign in again."
)
NOT_ENDED: Final = (
    "This browser is signed out, but the brokers did not confirm the end of its session. A copy of its cookie may work "
    "for up to 12 hours, unless you rotate your API key with `--keep 0`."
)


class KeySite(Site):
    """The web UI of ``tq web``, with its sign-in page."""

    def __init__(self, api: HttpApi, renderer: Renderer, clock: Clock) -> None:
        super().__init__(ROUTES, renderer, clock)
        self._api = api
        self._known_pages: dict[str, str] = {}

    def build_routes(self) -> list[Route]:
        return [
            Route("/static/{name}", self._show_static),
            *(Route(route.path, self._build_endpoint(route.handler), methods=[route.method]) for route in self.routes),
            Route("/login", self._sign_in, methods=["GET", "POST"]),
            Route("/logout", self._sign_out, methods=["POST"]),
        ]

    def has_login(self, request: Request) -> bool:
        return self._api.logins.find_login(request.cookies) is not None

    async def _show_static(self, request: Request) -> Response:
        return self.serve_static(request.path_params["name"])

    def _build_endpoint(self, handler: PageHandler) -> Callable[[Request], Awaitable[Response]]:
        """Wrap a page handler with the security checks and authentication, and render its errors as pages.

        The checks reject cross-site requests, and URLs that contain the secret of an API key. A visitor who is not
        signed in is redirected to the sign-in page.
        """

        async def endpoint(request: Request) -> Response:
            visitor = None
            try:
                self._api.check_page_request(request)
                check_no_secret(request)
                credential = self._api.get_credential(request)
                has_login = credential is not None and credential == self._api.logins.find_login(request.cookies)
                async with AsyncExitStack() as stack:
                    context = await self._api.open_context(stack, credential, request)
                    visitor = await context.client.who_am_i()
                    page = PageRequest(self, request, context, visitor, has_login)
                    return await page.serve(handler, self._known_pages)
            except Unauthenticated:
                path = f"/login?{urlencode({'next': self._get_return_path(request)})}"
                # The browser deletes an expired cookie, but only a page that was signed in refreshes or sends a form.
                had_login = self.has_login(request) or is_automatic_refresh(request) or request.method == "POST"
                return self.redirect_with_error(path, SESSION_ENDED) if had_login else self.redirect(path)
            except TqError as error:
                return self.show_error(request, error, visitor=visitor)

        return endpoint

    def _get_return_path(self, request: Request) -> str:
        """Return the page to show after signing in. For a form submission, that is the page that contains the form."""
        if request.method == "GET":
            return get_masked_path(request)
        referrer = urlsplit(request.headers.get("referer", ""))
        return sanitize_redirect(
            referrer.path.removeprefix(self.renderer.root) + (f"?{referrer.query}" if referrer.query else "")
        )

    async def _sign_in(self, request: Request) -> Response:
        """Show the sign-in form, or exchange the submitted API key for a login cookie and redirect to ``next``."""
        next_ = sanitize_redirect(request.query_params.get("next", "/"))
        login_error = ""
        try:
            # Reject requests from other sites. A wrong Host header gets an error page, and other errors appear in the
            # form.
            self._api.check_page_request(request)
            if request.method == "POST":
                form = await read_form(request)
                next_ = sanitize_redirect(form.get("next", ["/"])[0])
                key = form.get("key", [""])[0].strip()
                async with AsyncExitStack() as stack:
                    context = await self._api.open_context(stack, key, request)
                    login = await context.client.log_in()
                response = self.redirect(next_)
                self._api.logins.set_cookie(login, response, is_secure=_is_secure(request))
                return response
        except WrongHost as error:
            return self.show_error(request, error)
        except TqError as error:
            login_error = capitalize_first(error.message)
        status = 401 if login_error else 200
        return self.render(request, None, "login.html", status, is_live=False, login_error=login_error, next=next_)

    async def _sign_out(self, request: Request) -> Response:
        """End the login on the brokers. The browser deletes its cookie even if they are unavailable."""
        try:
            self._api.check_page_request(request)
        except TqError as error:
            return self.show_error(request, error)
        response = self.redirect("/login")
        if (login := self._api.logins.find_login(request.cookies)) is not None:
            try:
                async with AsyncExitStack() as stack:
                    context = await self._api.open_context(stack, login, request)
                    await context.client.log_out(login, timeout=SIGN_OUT_TIMEOUT_S)
            except Unauthenticated:
                pass  # The login has already ended.
            except TqError as error:
                response = self.redirect_with_error("/login", f"{NOT_ENDED} The cause: {error.message}")
        self._api.logins.delete_cookie(request.cookies, response)
        return response


def _is_secure(request: Request) -> bool:
    """Return whether the browser used HTTPS, even if a proxy has not reported that."""
    return request.url.scheme == "https" or request.headers.get("origin", "").startswith("https:")
