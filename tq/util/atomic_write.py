"""Atomic replacement of the files that tq writes, such as keys, certificates and backups."""

import errno
import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, Final

from tq import portability

READ_ONLY_ERRNOS: Final = (errno.EACCES, errno.EPERM, errno.EROFS)
"""The errors that mean that no file can be created in a directory."""


@contextmanager
def open_replacement(path: str | os.PathLike[str], mode: int = 0o600) -> Iterator[IO[bytes]]:
    """Open a stream whose content atomically replaces the file at ``path`` when the block ends without an error.

    The content goes to a draft file next to the target, which is then renamed over it. The owner, group, mode and
    access control list are preserved, and so is a symlink to the file. If the draft cannot be created there, given
    those permissions or renamed, the file is overwritten in place instead, which is not atomic. On Windows,
    that applies to every existing file, and on macOS, an access control list is not preserved.

    Args:
        mode: The mode to use if the file does not exist yet.

    Raises:
        OSError: The file is unchanged, unless the disk filled up while it was being overwritten in place.
    """
    real_path = portability.resolve_file(path)
    old_stat = os.stat(path) if os.path.exists(path) else None
    if old_stat is not None and not stat.S_ISREG(old_stat.st_mode):  # A pipe or a terminal.
        with open(path, "wb") as out:
            yield out
        return
    with portability.guard_entry(real_path) as target, _open_draft(target, old_stat, mode) as draft:
        yield draft


@contextmanager
def _open_draft(target: str, old_stat: os.stat_result | None, mode: int) -> Iterator[IO[bytes]]:
    draft_path = f"{target}.new"
    try:
        draft = portability.open_private_file(draft_path)
    except OSError as error:
        if old_stat is None or error.errno not in READ_ONLY_ERRNOS:
            raise
        # The directory is read-only, but the file itself may be writable.
        with tempfile.TemporaryFile() as draft:
            yield draft
            _overwrite(draft, target)
        return
    with draft:
        try:
            yield draft
            draft.flush()
            if old_stat is None:
                portability.set_mode(draft.fileno(), mode)
            has_right_permissions = old_stat is None or portability.try_copy_permissions(
                draft.fileno(), target, old_stat
            )
            if has_right_permissions and _try_rename(draft, draft_path, target):
                return
            _overwrite(draft, target)
            # Windows cannot remove an open file, so this closes it there.
            portability.prepare_to_rename_or_remove(draft)
            os.unlink(draft_path)
        except BaseException:
            portability.prepare_to_rename_or_remove(draft)
            with suppress(FileNotFoundError):
                os.unlink(draft_path)
            raise


def replace(path: str | os.PathLike[str], data: bytes, mode: int = 0o600) -> None:
    """Atomically replace the file's content with ``data``. See ``open_replacement``."""
    with open_replacement(path, mode) as out:
        out.write(data)


def replace_data_file(path: str, data: bytes) -> None:
    """Like ``replace``, for a file in a queue or data directory, where root follows no link of another user."""
    if portability.is_stable_path(path):
        replace(path, data)
        return
    with portability.guard_entry(path) as target, portability.open_private_file(f"{target}.new") as draft:
        draft.write(data)
        draft.flush()
        portability.sync_file(draft.fileno())
        os.replace(f"{target}.new", target)
        portability.sync_directory(os.path.dirname(target))


def _try_rename(draft: IO[bytes], draft_path: str, target: str) -> bool:
    """Sync the temporary file ``draft`` and rename it to ``target``, so that the change survives a power loss.

    Return False if the target cannot be replaced because it is a mount point, like a file that Docker has mounted.
    """
    portability.sync_file(draft.fileno())
    # Windows cannot rename an open file, so this closes it there.
    portability.prepare_to_rename_or_remove(draft)
    try:
        os.replace(draft_path, target)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        return False
    portability.sync_directory(os.path.dirname(target))
    return True


def _overwrite(draft: IO[bytes], target: str) -> None:
    """Copy ``draft`` into ``target``, which is not atomic. Truncate last, so that a reader never finds it empty."""
    draft.seek(0)
    with open(target, "r+b", opener=portability.open_guarded) as out:
        shutil.copyfileobj(draft, out)
        out.truncate()
        out.flush()
        portability.sync_file(out.fileno())
