"""Login cookies for the web UI.

A user enters an API key once, and the browser stores a login token (``tq/auth/logins.py``) instead of the key. Cookies
apply to all ports of a host, which may serve several clusters, so each cookie's name contains the cluster ID.
"""

from collections.abc import Mapping
from typing import Final

from starlette.responses import Response

from tq.auth import logins
from tq.system import Clock

COOKIE_PREFIX: Final = "tq_"


class LoginCookies:
    def __init__(self, clock: Clock, path: str, cluster_id_prefix: str | None = None) -> None:
        """Prepare the cookies for the web UI at the URL path ``path``.

        A browser may hold login cookies for several clusters on one host. Each login token contains the start of its
        cluster's ID, so ``cluster_id_prefix`` selects the right cookie. If it is None, the first login supplies it.
        """
        self._clock = clock
        self._path = path
        self._cluster_id_prefix = cluster_id_prefix

    def set_cookie(self, token: str, response: Response, *, is_secure: bool) -> None:
        """Store a login token in the browser. With ``is_secure``, the browser sends it only over HTTPS."""
        login = logins.parse(token)
        assert login is not None, "the broker returned a login token that cannot be parsed"
        self._cluster_id_prefix = login.cluster
        response.set_cookie(
            COOKIE_PREFIX + login.cluster,
            token,
            logins.LOGIN_MS // 1000,
            path=self._path,
            secure=is_secure,
            httponly=True,
            samesite="lax",
        )

    def find_login(self, cookies: Mapping[str, str]) -> str | None:
        """Return the unexpired login token for this cluster from a request's cookies, or None.

        If this server has not learned its cluster's ID yet, the token that expires last is returned.
        """
        now_ms = self._clock.wall_ms()
        candidates = [
            login
            for name, text in cookies.items()
            if (login := logins.parse(text)) and name == COOKIE_PREFIX + login.cluster
        ]
        valid = [
            login
            for login in candidates
            if login.expires_ms > now_ms and self._cluster_id_prefix in (None, login.cluster)
        ]
        return max(valid, key=lambda login: login.expires_ms).text if valid else None

    def delete_cookie(self, cookies: Mapping[str, str], response: Response) -> None:
        """Make the browser delete this cluster's login cookie, and keep the cookies of other clusters."""
        token = self.find_login(cookies)
        if token is not None:
            cookie_name = next(name for name, value in cookies.items() if value == token)
            response.delete_cookie(cookie_name, self._path)
