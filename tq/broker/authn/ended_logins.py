"""The logins whose users have signed out.

A login is verified by its signature, so the cluster stores only those that ended early. Each is an entry in the
replicated key-value store, which expires after the login itself. The entry's name is longer than the protocol allows,
so no client can remove it.
"""

from __future__ import annotations

from typing import Final

from tq import limits
from tq.auth.logins import LOGIN_MS, Login
from tq.statemachine import key_values
from tq.statemachine.commands import KeyValueAction, KeyValuesUpdate
from tq.store.txn import ReadTxn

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
