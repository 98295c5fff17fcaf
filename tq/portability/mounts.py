"""Reads the mount table to detect file systems that can lose synced data."""

import os
import re

MOUNTS = "/proc/self/mountinfo"  # Linux only.
NETWORK_FILE_SYSTEMS = frozenset({"nfs", "nfs4", "cifs", "smb3", "9p"})
MEMORY_FILE_SYSTEMS = frozenset({"tmpfs", "ramfs"})
UNSAFE_MOUNT_OPTIONS = {
    **dict.fromkeys(
        # overlayfs, f2fs and bcachefs
        ("volatile", "fsync=volatile", "checkpoint=disable", "journal_flush_disabled", "nochanges"),
        "ignores syncs",
    ),
    **dict.fromkeys(
        # ext4, btrfs, f2fs, older XFS and others
        ("nobarrier", "barrier=0", "barrier=none", "fsync_mode=nobarrier"),
        "leaves synced data in the drive's cache",
    ),
    # ext4
    **dict.fromkeys(("noload", "norecovery"), "turns off the file system's journal"),
    "data=writeback": "can leave old data in files that were being extended",
}
"""The mount options with which a power loss can destroy synced data, each with its effect."""


def read_mounts() -> str:
    try:
        with os.fdopen(os.open(MOUNTS, os.O_RDONLY), encoding="utf-8", errors="surrogateescape") as file:
            return file.read()
    except OSError:
        return ""  # The system is not Linux.


def is_remote(mounts: str, real_path: str) -> bool:
    """Return whether the path is on a network or FUSE file system, according to the mount table ``mounts``."""
    kind = find_file_system(mounts, real_path) or ""
    if kind == "9p" and find_file_system(mounts, "/") == "9p":
        return False  # The gVisor sandbox presents its local disk as 9p.
    return kind in NETWORK_FILE_SYSTEMS or kind.startswith("fuse.")


def find_durability_risk(mounts: str, real_path: str) -> str | None:
    """Return why the file system that contains the path can lose synced data and how to fix that, or else None."""
    kind, options = _find_mount(mounts, real_path)
    if is_remote(mounts, real_path):
        return f"is on a network file system ({kind}), so accepted tasks may be lost. Move it to a local disk"
    if kind in MEMORY_FILE_SYSTEMS:
        return f"is in memory ({kind}) and is lost when the machine restarts. Move it to a disk"
    for option in options:
        if option in UNSAFE_MOUNT_OPTIONS:
            return (
                f"is on a file system ({kind}) that is mounted with `{option}`, "
                f"which {UNSAFE_MOUNT_OPTIONS[option]}. A power loss can lose accepted tasks or corrupt the node. "
                "Remove that option, or use another disk"
            )
    return None


def find_file_system(mounts: str, real_path: str) -> str | None:
    """Return the type of the file system that contains the path, or None if it is unknown."""
    return _find_mount(mounts, real_path)[0]


def _find_mount(mounts: str, real_path: str) -> tuple[str | None, list[str]]:
    """Return the type and options of the file system that contains the path. ``mounts`` has the mountinfo format of
    proc(5).

    The longest mount point that contains the path wins. The fifth field of a line is the mount point, in which special
    characters are octal escapes. The type, the source and the options follow the " - " separator.
    """
    file_system, options, longest = None, "", 0
    for line in mounts.splitlines():
        mount, _, rest = line.partition(" - ")
        mount_point = re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), mount.split(" ")[4]).rstrip("/")
        # A later mount on the same point hides the earlier one, so an equal length wins too.
        if len(mount_point) >= longest and (real_path + "/").startswith(mount_point + "/"):
            file_system, *_source, options = rest.split(" ")
            longest = len(mount_point)
    return file_system, options.split(",")
