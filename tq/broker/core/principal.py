"""The identity and rights of a client: the owner of an API key, or a client without one."""

from typing import Final

import attrs

from tq.auth.permissions import ALL, ALL_QUEUES, NONE, Permission, QueueScope


@attrs.frozen
class Principal:
    """An authenticated client.

    Attributes:
        name: The key's human-readable name.
        key: The key's ID, or None if the principal has no key in the replicated state.
        queues: The queues that the client can see. All others are hidden from it.
        rate: The limit on submitted tasks and other requests per second, or None.
        secret_hash: The hash of the secret that the client presented. It is empty if another node verified the secret.
    """

    name: str
    key: str | None
    permissions: Permission
    queues: QueueScope = ALL_QUEUES
    rate: int | None = None
    secret_hash: bytes = attrs.field(default=b"", repr=False)

    @property
    def is_scheduler(self) -> bool:
        """Whether the client manages only its own schedules, unlike an operator."""
        return Permission.SCHEDULE in self.permissions and Permission.OPERATE not in self.permissions

    def may_see_schedule(self, name: str, queue: str) -> bool:
        """Return whether the client may see a schedule. Schedulers can share a queue, so the name must match too."""
        return queue in self.queues and (name in self.queues or not self.is_scheduler)


UNRESTRICTED: Final = Principal("", None, ALL)
"""A client without a key, on a node that does not require keys. Its requests skip authorization."""

UNAUTHENTICATED: Final = Principal("", None, NONE)
"""A client without a valid key, on a node that requires one."""

KEYLESS_LOCAL_CLIENT: Final = Principal("", None, ALL)
"""A client without a key on the node's own machine, when only remote clients need keys."""

ADMIN_KEY_FILE_CLIENT: Final = Principal("file-admin", None, ALL)
"""A client that used a key from ``auth.admin_key_file``. Nodes also use this principal for their own requests."""
