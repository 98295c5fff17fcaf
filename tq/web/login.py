"""People show their key once, in a form; the browser keeps a login for it (``tq/auth/logins.py``), never the key.

Cookies are for all ports of a host, and there may be other clusters: so each has the name of its own.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from starlette.responses import Response

from tq.auth import logins
from tq.system import Clock

COOKIE_PREFIX: Final = "tq_"


class LoginCookies:
    def __init__(self, clock: Clock, path: str, cluster: str | None = None) -> None:
        """path: of the page. cluster: the first digits of its id; None: the first login will tell."""
        self._clock = clock
        self._path = path
        self._cluster_id = cluster

    def set_cookie(self, text: str, response: Response, *, is_secure: bool) -> None:
        """is_secure: the browser came over HTTPS, and shall show the cookie there only."""
        login = logins.parse(text)
        assert login is not None, "the broker returned a login token that cannot be parsed"
        self._cluster_id = login.cluster
        response.set_cookie(
            COOKIE_PREFIX + login.cluster, text, logins.LOGIN_MS // 1000, path=self._path, secure=is_secure, httponly=True, samesite="lax"
        )  # fmt: skip

    def find_login(self, cookies: Mapping[str, str]) -> str | None:
        """What stands for the key of a visitor. Of several clusters, while it is not known
        which this is, that of the last login."""
        now_ms = self._clock.wall_ms()
        found = [
            login
            for name, text in cookies.items()
            if (login := logins.parse(text)) and name == COOKIE_PREFIX + login.cluster
        ]
        good = [login for login in found if login.expires_ms > now_ms and self._cluster_id in (None, login.cluster)]
        return max(good, key=lambda login: login.expires_ms).text if good else None

    def delete_cookie(self, cookies: Mapping[str, str], response: Response) -> None:
        text = self.find_login(cookies)
        if text is not None:
            response.delete_cookie(next(name for name, value in cookies.items() if value == text), self._path)
