"""Handlers that create and end login tokens."""

from typing import Final

import attrs

from tq.broker.authn import logins
from tq.broker.authn.authentication import Authenticator, principal_id
from tq.broker.authz.authorization import KeyRateLimiter
from tq.broker.core.deferred_replies import make_responder
from tq.broker.core.handler_table import handles
from tq.broker.core.periodic import Propose
from tq.broker.core.requester import Requester
from tq.protocol import messages as m

LOGOUTS_PER_S: Final = 5
"""The limit for each API key. Even a read-only key can end logins, and each one takes space for a day."""
COMMAND_BYTES: Final = 512


@attrs.frozen(eq=False)
class LoginHandlers:
    _authenticator: Authenticator
    _propose: Propose
    _rate_limiter: KeyRateLimiter

    @handles(m.LogIn)
    def log_in(self, requester: Requester, message: m.LogIn) -> None:
        """Reply with a login token for the connection's API key, or with None if the connection cannot get one."""
        login = self._authenticator.create_login(requester)
        requester.send(m.LogInReply(message.rid, None if login is None else login.text))

    @handles(m.LogOut)
    def log_out(self, requester: Requester, message: m.LogOut) -> None:
        """Propose the end of a login. Only a caller that has the token can compute its digest."""
        self._rate_limiter.consume(principal_id(requester.principal), LOGOUTS_PER_S, 1)
        done = make_responder(requester, message.rid, lambda _result, index: m.LogOutReply(message.rid, index))
        self._propose(logins.build_command(message.digest), 1, COMMAND_BYTES, done)
