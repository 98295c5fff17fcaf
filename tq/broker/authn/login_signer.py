"""Makes logins (``tq/auth/logins.py``), and knows those that a node of this cluster has made."""

from __future__ import annotations

from collections.abc import Sequence

from tq.auth import logins
from tq.auth.logins import Login
from tq.system import Clock, Random

RANDOM_SECRET_BYTES = 32


class LoginSigner:
    def __init__(self, cluster_id: bytes, secrets: Sequence[bytes], clock: Clock, random: Random) -> None:
        """secrets: of the nodes, the first to sign with; none: it makes one, and its logins end with it."""
        self._cluster_id = cluster_id
        self._secrets = secrets
        self._clock = clock
        self._random = random

    def sign(self, id: str, hash_: bytes) -> Login:
        """For who has shown the key with this id and hash."""
        self._secrets = self._secrets or (self._random.bytes(RANDOM_SECRET_BYTES),)
        ends_ms = self._clock.wall_ms() + logins.LOGIN_MS
        return logins.new(self._cluster_id, id, ends_ms, self._secrets[0], hash_)

    def is_valid(self, login: Login, hash_: bytes) -> bool:
        return not self.has_expired(login) and True in [login.is_signed_with(secret, hash_) for secret in self._secrets]

    def has_expired(self, login: Login) -> bool:
        return login.expires_ms <= self._clock.wall_ms()
