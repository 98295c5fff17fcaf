"""A login: what a browser keeps in place of a key. It says whose it is and until when,
signed, so that every node can check it alone.

It is ``tql_``, 12 digits of the cluster's id, the id of the key, the end of it in ms, and a signature, with ``_``
between. The nodes sign with their own secret, which is in no log and no backup, and with the hash of the key's secret:
so it ends with the key, and with that secret when the key is rotated.
"""

from __future__ import annotations

import hmac
import re
from typing import Any, Final

import attrs

LOGIN_MS: Final = 12 * 3_600_000
CLUSTER_DIGITS: Final = 12
_PATTERN: Final = re.compile(
    rf"tql_([0-9a-f]{{{CLUSTER_DIGITS}}})_([0-9A-Za-z]{{12}})_([0-9]{{1,15}})_([0-9a-f]{{64}})"
)


@attrs.frozen
class Login:
    """``text`` is all of it; whoever has that has the login. It is in no ``repr``."""

    cluster: str
    id: str
    expires_ms: int
    text: str = attrs.field(repr=False)

    def is_signed_with(self, secret: bytes, hash: bytes) -> bool:
        """Whether a node with this secret has signed it, for a key with this hash."""
        return hmac.compare_digest(self.text, _sign(self.text.rpartition("_")[0], secret, hash))


def new(cluster_id: bytes, id: str, ends_ms: int, secret: bytes, hash: bytes) -> Login:
    cluster = cluster_id.hex()[:CLUSTER_DIGITS]
    return Login(cluster, id, ends_ms, _sign(f"tql_{cluster}_{id}_{ends_ms}", secret, hash))


def parse(text: Any) -> Login | None:
    """None: it is something else."""
    found = _PATTERN.fullmatch(text.strip()) if isinstance(text, str) else None
    return None if found is None else Login(found[1], found[2], int(found[3]), found[0])


def _sign(body: str, secret: bytes, hash: bytes) -> str:
    return f"{body}_{hmac.digest(secret, hash + body.encode(), 'sha256').hex()}"
