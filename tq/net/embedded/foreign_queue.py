"""Lets root be a client of a *foreign* queue, which is an embedded queue of another user.

The owner must gain nothing from that. Root therefore only connects to a running broker. It starts no broker, opens no
other file in the directory, runs no task, and imports no module that a stored task names.
"""

import errno
import os
import socket
from contextlib import ExitStack, suppress
from typing import Final, NamedTuple

from tq import portability
from tq.errors import ConfigError
from tq.protocol.addresses import EMBEDDED, is_embedded
from tq.util.queue_directory import IDENTITY, SOCKET, USERS_LOCK
from tq.util.shell_quote import command

QUEUES_MAX: Final = 1_000

_known: Final[dict[str, ForeignQueue]] = {}  # By path. No later change to a directory may make root trust it.


class ForeignQueue(NamedTuple):
    """A foreign queue's path, whose links are not resolved, and its owner's user ID."""

    path: str
    owner: int

    def connect(self) -> socket.socket:
        """Return a non-blocking connection to the owner's broker.

        Raises:
            ConfigError: The broker is stopped, or the path or the socket cannot be trusted.
            OSError: A retry may succeed.
        """
        try:
            with ExitStack() as opened, ExitStack() as undo:
                address = self._pin_socket(opened)
                connection = undo.enter_context(socket.socket(socket.AF_UNIX))
                connection.setblocking(False)
                connection.connect(address)
                if (peer := portability.read_peer_user(connection.getsockopt)) != self.owner:
                    raise self.reject(f"a process of user {peer} is listening on its socket")
                undo.pop_all()
                return connection
        except FileNotFoundError, ConnectionRefusedError:
            raise self.reject("root may use it only while that user's application is running") from None
        except OSError as error:
            if error.errno in (errno.EACCES, errno.ELOOP, errno.ENOTDIR):
                raise self.reject(f"root cannot open it: {error.strerror}") from error
            raise

    def reject(self, reason: str) -> ConfigError:
        return ConfigError(f"the queue in {self.path} {describe_owner(self.owner, f', and {reason}')}.")

    def _pin_socket(self, opened: ExitStack) -> str:
        """Return an address that stays bound to the checked socket, whatever happens to the path."""
        for part in portability.walk_path(self.path, opened):
            if (user := part.status.st_uid) not in (0, self.owner):
                raise self.reject(f"root does not trust its path, because a third user (ID {user}) owns {part.path}")
            if part.is_shared:
                writers, change = ("every user", "go-w") if part.is_world_writable else ("its group", "g-w")
                raise self.reject(
                    f"root does not trust its path, because {writers} may write to {part.path}. "
                    f"`{command('chmod {} {}', change, part.path)}` removes that permission"
                )
        file = portability.pin_file(part, SOCKET, opened)
        if not file.is_socket or file.status.st_uid != self.owner:
            raise self.reject(f"{SOCKET} is not that user's socket")
        return file.pinned_path


def find_foreign_queue(address: str) -> ForeignQueue | None:
    """Return the queue at a broker address if this process is root on Linux, and another user owns the queue."""
    if not (is_embedded(address) and portability.IS_LINUX and os.geteuid() == 0):
        return None
    path = address.removeprefix(EMBEDDED).rstrip("/")
    if path not in _known and (owner := _find_owner(path)):
        queue = ForeignQueue(path, owner)
        if len(_known) >= QUEUES_MAX:
            raise queue.reject(f"this process has already used {QUEUES_MAX:,} such queues")
        _known.setdefault(path, queue)
    return _known.get(path)


def forbid_on_foreign_queue(address: str, action: str = "run its tasks") -> None:
    """Raise ``ConfigError`` if the broker address belongs to a foreign queue."""
    if (queue := find_foreign_queue(address)) is not None:
        raise queue.reject(f"root may not {action}")


def describe_owner(owner: int, problem: str = "") -> str:
    """Return the end of an error message about another user's queue."""
    name = portability.find_user_name(owner)
    user = f"ID {owner}" if name is None else f"{name}, ID {owner}"
    return (
        f"belongs to another user ({user}){problem}. Run this program with `sudo -u '#{owner}'` or "
        f"`docker exec -u {owner}`"
    )


def _find_owner(path: str) -> int | None:
    """Return the owner of the queue's files. The directory itself can be a volume that belongs to root."""
    for name in (USERS_LOCK, IDENTITY, SOCKET):
        with suppress(OSError):  # Opening the queue reports a missing or inaccessible directory.
            return os.lstat(os.path.join(path, name)).st_uid
    return None
