"""Creates, verifies and ends login tokens (``tq/auth/logins.py``). Any node of the cluster accepts them."""

from collections.abc import Sequence
from typing import Final

from tq import limits
from tq.auth import logins
from tq.auth.logins import LOGIN_MS, Login
from tq.statemachine import key_values
from tq.statemachine.commands import KeyValueAction, KeyValuesUpdate
from tq.store.txn import ReadTxn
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


# ---- Ended logins ----
#
# The logins whose users have signed out.
#
# A login is verified by its signature, so the cluster stores only those that ended early. Each is an entry in the
# replicated key-value store, which expires after the login itself. The entry's name is longer than the protocol allows,
# so no client can remove it.


_NAME_PREFIX: Final = "ended login".ljust(limits.KEY_CHARS_MAX)
_KEEP_MS: Final = 2 * LOGIN_MS
"""An entry expires in log time, and a login by each node's own clock."""


def build_command(digest: bytes) -> KeyValuesUpdate:
    """Return the command that ends the login with this ``Login.digest``."""
    return KeyValuesUpdate([[int(KeyValueAction.SET), _NAME_PREFIX + digest.hex(), b"", _KEEP_MS]])


def has_ended(txn: ReadTxn, login: Login) -> bool:
    return key_values.read(txn, _NAME_PREFIX + login.digest.hex()) is not None


def is_entry(name: str) -> bool:
    """Return whether a name in the key-value store belongs to an ended login."""
    return len(name) > limits.KEY_CHARS_MAX
