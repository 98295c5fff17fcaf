"""Atomic file replacement preserves ownership and permissions."""

import errno
import fcntl
import os
from pathlib import Path
from typing import Any

import pytest

from tq.util.atomic_write import open_replacement, replace


def ownership(file: Path) -> tuple[int, int, int]:
    actual = file.stat()
    return actual.st_uid, actual.st_gid, actual.st_mode & 0o777


def test_new_file_has_the_requested_mode(tmp_path: Path) -> None:
    replace(tmp_path / "key", b"1")
    replace(tmp_path / "cert", b"2", 0o644)
    assert [ownership(tmp_path / name)[2] for name in ("key", "cert")] == [0o600, 0o644]
    assert sorted(os.listdir(tmp_path)) == ["cert", "key"]


def test_owner_group_mode_and_symlinks_are_preserved(tmp_path: Path) -> None:
    file, link = tmp_path / "worker.key", tmp_path / "link.key"
    file.write_bytes(b"old")
    if os.geteuid() == 0:
        os.chown(file, 7379, 7380)
    file.chmod(0o440)  # as Kubernetes writes it
    link.symlink_to(file.name)
    before = ownership(file)
    replace(link, b"new")
    assert (ownership(file), file.read_bytes(), link.is_symlink()) == (before, b"new", True)


def test_extended_attributes_are_preserved(tmp_path: Path) -> None:
    file = tmp_path / "key"
    file.write_bytes(b"old")
    try:
        os.setxattr(file, "user.note", b"of the admin")
    except OSError as error:
        pytest.skip(f"this file system has no attributes: {error}")
    replace(file, b"new")
    assert os.getxattr(file, "user.note") == b"of the admin"


@pytest.mark.parametrize("forbidden", ["fchown", "replace", "open"])
def test_file_is_overwritten_if_it_cannot_be_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, forbidden: str
) -> None:
    """The file belongs to another user, is a mount point, or is in a read-only directory."""
    file = tmp_path / "key"
    file.write_bytes(b"old, and longer")
    inode = file.stat().st_ino
    real = getattr(os, forbidden)

    def refuse(*arguments: Any, **named: Any) -> Any:
        if forbidden == "open" and not str(arguments[0]).endswith(".new"):
            return real(*arguments, **named)
        raise OSError(errno.EBUSY if forbidden == "replace" else errno.EPERM, "no")

    monkeypatch.setattr(os, forbidden, refuse)
    replace(file, b"new")
    assert (file.read_bytes(), file.stat().st_ino, os.listdir(tmp_path)) == (b"new", inode, ["key"])


def test_failed_write_keeps_the_old_file(tmp_path: Path) -> None:
    file = tmp_path / "tq.backup"
    file.write_bytes(b"old")
    with pytest.raises(TypeError), open_replacement(file) as out:
        out.writelines([b"half", None])  # type: ignore[list-item]
    assert (file.read_bytes(), os.listdir(tmp_path)) == (b"old", ["tq.backup"])


def test_concurrent_writer_is_rejected(tmp_path: Path) -> None:
    file, draft = tmp_path / "tq.backup", tmp_path / "tq.backup.new"
    draft.write_bytes(b"of one that was killed, and longer")
    with open_replacement(file) as out:
        out.write(b"first")
        with pytest.raises(BlockingIOError):
            replace(file, b"second")
    assert file.read_bytes() == b"first"
    with open(draft, "wb") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        with pytest.raises(BlockingIOError):
            replace(file, b"third")
    assert file.read_bytes() == b"first"


def test_share_that_changes_the_owner_is_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    for content in b"new", b"replaced":
        replace(tmp_path / "key", content)
        assert (tmp_path / "key").read_bytes() == content


def test_share_without_stable_inodes_causes_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os.path, "samestat", lambda *_: False)
    with pytest.raises(BlockingIOError):
        replace(tmp_path / "key", b"new")


def test_leftover_draft_is_not_reused(tmp_path: Path) -> None:
    (tmp_path / "other").write_bytes(b"other")
    (tmp_path / "key.new").hardlink_to(tmp_path / "other")
    replace(tmp_path / "key", b"new")
    assert [(tmp_path / name).read_bytes() for name in ("key", "other")] == [b"new", b"other"]


def test_pipe_is_written_directly(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    try:
        replace(pipe, b"key")
        assert os.read(reader, 10) == b"key"
    finally:
        os.close(reader)
