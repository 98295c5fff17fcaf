"""Whether somebody may do what he asks for. Who needs no key is never judged (``principal.ANYBODY``).

What a request needs stands in ``policy.py``. Here is that applied, and whose a session is.
"""

from __future__ import annotations

from typing import Any, Final

import attrs

from tq.auth.permissions import Permission, names_of, note_prefix
from tq.broker.authz.policy import ACCESS_RULES, AccessRule
from tq.broker.authz.queue_filter import check_queues
from tq.broker.core.principal import UNAUTHENTICATED, Principal
from tq.broker.core.requester import Requester
from tq.broker.leader.leases import LeaseTable, session_lost_error
from tq.errors import BrokerUnavailable, PermissionDenied, RateLimited, Unauthenticated
from tq.protocol import messages as m
from tq.system import Clock

BURST_S: Final = 1.0
"""So much of its rate a key may save."""


class Authorizer:
    """``ending``: ids of keys whose end is on its way into the log. What they ask for now would be done behind it."""

    def __init__(self, leases: LeaseTable, clock: Clock) -> None:
        self._rate_limiter = KeyRateLimiter(clock)
        self.revoking_keys: set[str] = set()
        self._leases = leases

    def authorize(self, asker: Requester, message: m.Message) -> None:
        """Raises PermissionDenied, Unauthenticated, SessionLost, BrokerUnavailable, RateLimited."""
        principal, right = asker.principal, ACCESS_RULES[type(message)]
        needed = right.permissions
        if isinstance(message, m.GiveUp) and message.claim is not None:
            needed = Permission.WORK  # it gives tasks back
        is_own = _uses_only_own_keys(principal, message)
        if is_own:
            needed |= Permission.OPERATE
        if needed and not principal.permissions & needed:
            if principal is UNAUTHENTICATED:
                raise Unauthenticated(
                    "this cluster requires an API key, and the client did not send a valid one. Set `api_key=`, "
                    "TQ_API_KEY or TQ_API_KEY_FILE in the client"
                )
            raise _permission_denied(principal, right, needed)
        if not principal.queues.is_unrestricted and not is_own:
            check_queues(asker, right.queues(message))
        if principal.key in self.revoking_keys:
            raise BrokerUnavailable(
                "the request was rejected because its API key is being revoked. Nothing was changed", retry_after=0.1
            )
        if principal.key is None:
            return
        if needed is Permission.WORK:
            self._check_session_owner(asker, principal.key, message)
        elif needed and principal.rate is not None and not asker.is_relayed:
            count = len(message.specs) if isinstance(message, m.SubmitTask) else 1
            self._rate_limiter.consume(principal.key, principal.rate, count)

    def _check_session_owner(self, asker: Requester, key: str, message: Any) -> None:
        """A session is the key's that opened it; ``narrow.held_elsewhere`` has whose its tasks are. Only the leader
        knows of them."""
        session = message.claim[0] if isinstance(message, m.GiveUp) and message.claim else message.session
        life = self._leases.sessions.get(session)
        if life is not None and (life.key not in (None, key) or asker.principal.queues.find_hidden(life.queues)):
            raise session_lost_error()


def _uses_only_own_keys(principal: Principal, message: m.Message) -> bool:
    if not isinstance(message, (m.ChangeNotes, m.ReadNotes)):
        return False
    prefix = note_prefix(principal.name)
    return all(name.startswith(prefix) for name in ACCESS_RULES[type(message)].queues(message))


def _permission_denied(principal: Principal, right: AccessRule, needed: Permission) -> PermissionDenied:
    wanted = " or ".join(names_of(needed))
    has = ", ".join(names_of(principal.permissions))
    return PermissionDenied(
        f"{right.action} requires the {wanted} permission, but API key {principal.key} ({principal.name}) has only: "
        f"{has}. Use a key with that permission",
        detail={"needed": names_of(needed)},
    )


@attrs.define
class TokenBucket:
    tokens: float
    updated_ms: int


class KeyRateLimiter:
    """How much a key may ask of this node, a second: a bucket each, that fills with time.

    A request is taken while there is anything in the bucket, and may leave it in debt: so a batch of any size passes,
    and pays for it afterwards.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._buckets: dict[str, TokenBucket] = {}  # by key, as many as there are

    def consume(self, key: str, rate: int, count: int) -> None:
        """Raises RateLimited."""
        now_ms, most = self._clock.monotonic_ms(), rate * BURST_S
        bucket = self._buckets.get(key)
        if bucket is None:
            bucket = self._buckets[key] = TokenBucket(most, now_ms)
        bucket.tokens = min(most, bucket.tokens + (now_ms - bucket.updated_ms) * rate / 1000)
        bucket.updated_ms = now_ms
        if bucket.tokens <= 0:
            wait_s = (1 - bucket.tokens) / rate
            raise RateLimited(
                f"rate limit exceeded: this API key allows {rate} tasks and other requests per second on each node. "
                "Send requests more slowly, or use a key with a higher rate",
                retry_after=wait_s,
            )
        bucket.tokens -= count
