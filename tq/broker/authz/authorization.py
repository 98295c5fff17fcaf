"""Whether somebody may do what he asks for. Who needs no key is never judged (``principal.ANYBODY``).

What a request needs stands in ``policy.py``. Here is that applied, and whose a session is.
"""

from __future__ import annotations

from typing import Any, Final

import attrs

from tq.auth.permissions import Permission, names_of, own_notes
from tq.broker.authz.policy import RIGHTS, Right
from tq.broker.authz.queue_filter import check_queues
from tq.broker.core.principal import NOBODY, Principal
from tq.broker.core.requester import Asker
from tq.broker.leader.leases import Leases, session_lost
from tq.errors import BrokerUnavailable, PermissionDenied, RateLimited, Unauthenticated
from tq.protocol import messages as m
from tq.system import Clock

FULL_S: Final = 1.0
"""So much of its rate a key may save."""


class Authorization:
    """``ending``: ids of keys whose end is on its way into the log. What they ask for now would be done behind it."""

    def __init__(self, leases: Leases, clock: Clock) -> None:
        self._rates = Rates(clock)
        self.ending: set[str] = set()
        self._leases = leases

    def judge(self, asker: Asker, message: m.Message) -> None:
        """Raises PermissionDenied, Unauthenticated, SessionLost, BrokerUnavailable, RateLimited."""
        principal, right = asker.principal, RIGHTS[type(message)]
        needed = right.needs
        if isinstance(message, m.GiveUp) and message.claim is not None:
            needed = Permission.WORK  # it gives tasks back
        is_own = _is_about_own_notes(principal, message)
        if is_own:
            needed |= Permission.OPERATE
        if needed and not principal.permissions & needed:
            if principal is NOBODY:
                raise Unauthenticated(
                    "this cluster requires an API key, and the client did not send a valid one. Set `api_key=`, "
                    "TQ_API_KEY or TQ_API_KEY_FILE in the client"
                )
            raise _denied(principal, right, needed)
        if not principal.queues.are_all and not is_own:
            check_queues(asker, right.queues(message))
        if principal.key in self.ending:
            raise BrokerUnavailable(
                "the request was rejected because its API key is being revoked. Nothing was changed", retry_after=0.1
            )
        if principal.key is None:
            return
        if needed is Permission.WORK:
            self._judge_work(asker, principal.key, message)
        elif needed and principal.rate is not None and not asker.is_relayed:
            count = len(message.specs) if isinstance(message, m.SubmitTask) else 1
            self._rates.take(principal.key, principal.rate, count)

    def _judge_work(self, asker: Asker, key: str, message: Any) -> None:
        """A session is the key's that opened it; ``narrow.held_elsewhere`` has whose its tasks are. Only the leader
        knows of them."""
        session = message.claim[0] if isinstance(message, m.GiveUp) and message.claim else message.session
        life = self._leases.sessions.get(session)
        if life is not None and (life.key not in (None, key) or asker.principal.queues.unseen(life.queues)):
            raise session_lost()


def _is_about_own_notes(principal: Principal, message: m.Message) -> bool:
    if not isinstance(message, (m.ChangeNotes, m.ReadNotes)):
        return False
    prefix = own_notes(principal.name)
    return all(name.startswith(prefix) for name in RIGHTS[type(message)].queues(message))


def _denied(principal: Principal, right: Right, needed: Permission) -> PermissionDenied:
    wanted = " or ".join(names_of(needed))
    has = ", ".join(names_of(principal.permissions))
    return PermissionDenied(
        f"{right.action} requires the {wanted} permission, but API key {principal.key} ({principal.name}) has only: "
        f"{has}. Use a key with that permission",
        detail={"needed": names_of(needed)},
    )


@attrs.define
class Bucket:
    left: float
    at_ms: int


class Rates:
    """How much a key may ask of this node, a second: a bucket each, that fills with time.

    A request is taken while there is anything in the bucket, and may leave it in debt: so a batch of any size passes,
    and pays for it afterwards.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._buckets: dict[str, Bucket] = {}  # by key, as many as there are

    def take(self, key: str, rate: int, count: int) -> None:
        """Raises RateLimited."""
        now_ms, most = self._clock.monotonic_ms(), rate * FULL_S
        bucket = self._buckets.get(key)
        if bucket is None:
            bucket = self._buckets[key] = Bucket(most, now_ms)
        bucket.left = min(most, bucket.left + (now_ms - bucket.at_ms) * rate / 1000)
        bucket.at_ms = now_ms
        if bucket.left <= 0:
            wait_s = (1 - bucket.left) / rate
            raise RateLimited(
                f"rate limit exceeded: this API key allows {rate} tasks and other requests per second on each node. "
                "Send requests more slowly, or use a key with a higher rate",
                retry_after=wait_s,
            )
        bucket.left -= count
