"""Creates login tokens (``tq/auth/logins.py``), and verifies those that any node of this cluster has created."""

from __future__ import annotations

from collections.abc import Sequence

from tq.auth import logins
from tq.auth.logins import Login
from tq.system import Clock, Random

RANDOM_SECRET_BYTES = 32


class LoginSigner:
    def __init__(self, cluster_id: bytes, secrets: Sequence[bytes], clock: Clock, random: Random) -> None:
        """Create a signer that signs with the first of the cluster's ``secrets``, and accepts tokens signed with any.

        If there are no secrets, ``sign`` generates a random one on first use.
        """
        self._cluster_id = cluster_id
        self._secrets = secrets
        self._clock = clock
        self._random = random

    def sign(self, key_id: str, secret_hash: bytes) -> Login:
        """Create a temporary login token for a client that has authenticated with the API key ``key_id``.

        The token is signed with the cluster's secret, so that every node can verify it. The signature covers
        ``secret_hash``, the hash of the API key's own secret, so the token becomes invalid once the key loses it.
        """
        # A single node has no cluster secret, so it generates one. Its tokens become invalid when the process exits.
        self._secrets = self._secrets or (self._random.bytes(RANDOM_SECRET_BYTES),)
        expires_ms = self._clock.wall_ms() + logins.LOGIN_MS
        return logins.new(self._cluster_id, key_id, expires_ms, self._secrets[0], secret_hash)

    def is_valid(self, login: Login, secret_hash: bytes) -> bool:
        """Return whether a login token has not expired and was signed with one of the cluster's secrets.

        ``secret_hash`` is the hash of the secret of the API key that the token stands for.
        """
        # Unlike ``any``, the list checks every secret, so the time taken does not reveal which one matched.
        return not self.has_expired(login) and True in [
            login.is_signed_with(secret, secret_hash) for secret in self._secrets
        ]

    def has_expired(self, login: Login) -> bool:
        return login.expires_ms <= self._clock.wall_ms()
