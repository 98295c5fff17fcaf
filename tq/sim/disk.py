"""An in-memory disk that loses unsynced data on power loss.

The disk has two states. The **live** state is what reads return (the page cache), and the **durable** state is what
survives a power loss. A write changes the live state and is queued. ``sync`` applies the file's queue to its durable
state. Creations, renames and removals are queued in their directory until ``sync_directory``. ``power_loss`` keeps the
durable state, and decides randomly what happens to each queue:

- A file keeps a prefix of its queue, and the last write may be torn: at a boundary of the 512-byte blocks inside the
  file, or at any byte beyond its end. One time in four, some blocks of that prefix are also lost, and contain their
  previous data or zeros.
- A truncation may be torn too. The file then keeps its size, but the rest of its new last page is zeroed.
- A directory keeps a prefix of its queue, or any subset. A rename within one directory is atomic.
- A file whose directory entry is lost disappears, even if its content was synced.

This is harsher than most file systems, but none of them rules it out. Code that passes cannot rely on syncing a new
file to persist its name, or on writes reaching the disk in order.

Tests can inject these faults:

- ``fill_after``: writes fail with ENOSPC.
- ``fail_sync``: a sync fails with EIO. As on Linux, the queued data is never written but stays readable.
- ``skip_syncs_when``: a sync reports success and does nothing.
- ``flip_bit``: stored data is corrupted.
- ``stop_at``: the power fails at the given change or sync. Every later call raises ``PowerLoss`` until ``power_loss``
  restores the disk.
"""

import copy
import errno
from collections.abc import Callable

from tq.system import Random

BLOCK_BYTES = 512
PAGE_BYTES = 4096
FREE_BYTES = 1 << 40


class PowerLoss(BaseException):
    """A simulated power failure. It is not an ``Exception``, so that error handlers cannot catch it and continue."""


class _Inode:
    """A file's content. ``unsynced`` holds (offset, data) for each write and (size, None) for each truncation."""

    def __init__(self) -> None:
        self.live = bytearray()  # The content that reads return.
        self.durable = bytearray()  # The content that survives a power loss.
        self.unsynced: list[tuple[int, bytes | None]] = []

    def write(self, offset: int, data: bytes) -> None:
        if data:  # An empty write does not extend the file.
            self.unsynced.append((offset, data))
            _apply_write(self.live, offset, data)

    def truncate(self, size: int) -> None:
        self.unsynced.append((size, None))
        _resize(self.live, size)

    def sync(self) -> None:
        for offset, data in self.unsynced:
            _apply_write(self.durable, offset, data)
        self.unsynced.clear()

    def drop_dirty_pages(self) -> None:
        """Discard the unsynced writes after a failed sync, as Linux does when it marks the affected pages clean.

        Changes to the file's size stay queued, so a file that grew is padded with zeros.
        """
        size = len(self.durable)
        changes, self.unsynced = self.unsynced, []
        for offset, data in changes:
            end = offset if data is None else max(size, offset + len(data))
            if end != size:
                self.unsynced.append((end, None))
                size = end

    def apply_power_loss(self, random: Random) -> None:
        """Keep a random part of the unsynced changes and discard the rest."""
        surviving = self.unsynced[: random.below(len(self.unsynced) + 1)]
        before = bytes(self.durable)
        for offset, data in surviving[:-1]:
            _apply_write(self.durable, offset, data)
        if surviving:
            self._apply_partly(*surviving[-1], random)
        if surviving and random.below(4) == 0:
            self._lose_blocks(before, min(offset for offset, _ in surviving), random)
        self.unsynced.clear()
        self.live = bytearray(self.durable)

    def _apply_partly(self, offset: int, data: bytes | None, random: Random) -> None:
        """Apply a write or a truncation to the durable content. Half of the time, it is torn."""
        if not random.below(2):
            _apply_write(self.durable, offset, data)
        elif data is None:
            end = min(offset + -offset % PAGE_BYTES, len(self.durable))
            self.durable[offset:end] = bytes(max(0, end - offset))
        else:
            end = offset + random.below(len(data) + 1)
            if end < min(offset + len(data), len(self.durable)):
                end = max(offset, end - end % BLOCK_BYTES)
            _apply_write(self.durable, offset, data[: end - offset])

    def _lose_blocks(self, before: bytes, start: int, random: Random) -> None:
        """Revert about a third of the blocks from offset ``start`` on, as if they had never reached the disk.

        ``before`` is the durable content without the unsynced writes. A lost block beyond its end becomes zeros.
        """
        for block in range(start // BLOCK_BYTES * BLOCK_BYTES, len(self.durable), BLOCK_BYTES):
            if random.below(3) == 0:
                begin = max(block, start)
                end = min(block + BLOCK_BYTES, len(self.durable))
                self.durable[begin:end] = before[begin:end].ljust(end - begin, b"\0")


def _resize(content: bytearray, size: int) -> None:
    if size <= len(content):
        del content[size:]
    else:
        content.extend(bytes(size - len(content)))


def _apply_write(content: bytearray, offset: int, data: bytes | None) -> None:
    """Write ``data`` at ``offset``, or resize the content to ``offset`` if ``data`` is None."""
    if data is None:
        _resize(content, offset)
    else:
        if len(content) < offset:
            _resize(content, offset)
        content[offset : offset + len(data)] = data


class _Directory:
    """A directory's entries.

    ``unsynced`` holds the unsynced changes. Each is an atomic list of (name, node) pairs, where None removes the name.
    """

    def __init__(self) -> None:
        self.live: dict[str, _Node] = {}  # The entries that are visible now.
        self.durable: dict[str, _Node] = {}  # The entries that survive a power loss.
        self.unsynced: list[list[tuple[str, _Node | None]]] = []

    def change(self, *change: tuple[str, _Node | None]) -> None:
        """Atomically apply (name, node) changes to the visible entries, and queue them for a sync."""
        self.unsynced.append(list(change))
        _apply_name_changes(self.live, self.unsynced[-1])

    def sync(self) -> None:
        for change in self.unsynced:
            _apply_name_changes(self.durable, change)
        self.unsynced.clear()

    def apply_power_loss(self, random: Random) -> None:
        """Keep a random part of the unsynced changes in this directory and everything below it."""
        if random.below(2):
            surviving = self.unsynced[: random.below(len(self.unsynced) + 1)]
        else:
            # A file system may also persist directory changes out of order, so any subset can survive.
            surviving = [change for change in self.unsynced if random.below(2)]
        for change in surviving:
            _apply_name_changes(self.durable, change)
        self.unsynced.clear()
        self.live = dict(self.durable)
        for name in sorted(self.live):
            self.live[name].apply_power_loss(random)


_Node = _Inode | _Directory


def _apply_name_changes(names: dict[str, _Node], changes: list[tuple[str, _Node | None]]) -> None:
    for name, node in changes:
        if node is None:
            names.pop(name, None)
        else:
            names[name] = node


class SimFile:
    """A file handle, which becomes invalid when the process that opened it ends."""

    def __init__(self, disk: SimDisk, inode: _Inode, path: str) -> None:
        self.path = path
        self._disk = disk
        self._inode = inode
        # The disk's generation increases when the simulated process ends, which invalidates this handle.
        self._generation = disk.generation
        self._open = True

    def _check(self) -> None:
        if not self._open or self._generation != self._disk.generation:
            raise OSError(errno.EBADF, "file is closed", self.path)

    def append(self, data: bytes) -> None:
        self.write(len(self._inode.live), data)

    def write(self, offset: int, data: bytes) -> None:
        """Write ``data`` at ``offset``. If the disk fills up, write the part that fits and raise ENOSPC."""
        self._check()
        growth_bytes = max(0, offset + len(data) - max(offset, len(self._inode.live)))
        # ``take_bytes`` allocates as much of the growth as the free space allows, and returns that amount.
        missing_bytes = growth_bytes - self._disk.take_bytes(growth_bytes)
        self._inode.write(offset, bytes(data[: len(data) - missing_bytes]))
        self._disk.step()
        if missing_bytes:
            raise OSError(errno.ENOSPC, "no space left on device", self.path)

    def read(self, offset: int, count: int) -> bytes:
        """Return up to ``count`` bytes of the live content, which includes unsynced writes."""
        self._check()
        self._disk.check_power()
        return bytes(self._inode.live[offset : offset + count])

    def size(self) -> int:
        """Return the size of the live content, which includes unsynced writes."""
        self._check()
        self._disk.check_power()
        return len(self._inode.live)

    def truncate(self, size: int) -> None:
        """Resize the file and adjust the disk's free space."""
        self._check()
        self._disk.check_power()
        # Shrinking the file frees space. If the file grows, the amount is negative and uses space.
        self._disk.give_bytes(len(self._inode.live) - size)
        self._inode.truncate(size)
        self._disk.step()

    def sync(self) -> None:
        """Make the file's writes durable, unless a test has injected a power loss, a failed sync or a skipped sync."""
        self._check()
        self._disk.step()
        if self._disk.should_fail_sync():
            # As on Linux, the data of a failed sync stays readable but is never written.
            self._inode.drop_dirty_pages()
            raise OSError(errno.EIO, "input/output error", self.path)
        if not self._disk.should_skip_sync():
            self._inode.sync()

    def close(self) -> None:
        self._open = False


class SimDisk:
    """A simulated implementation of ``tq.system.Disk``. The module docstring describes its failure model.

    Attributes:
        steps: The number of writes, truncations, creations, renames, removals and syncs so far.
        syncs: The number of file and directory syncs so far.
        generation: Incremented when the process ends, which invalidates its file handles.
    """

    def __init__(self) -> None:
        self.steps = 0  # The number of changes and syncs so far.
        self.syncs = 0
        self.generation = 0  # Incremented when the simulated process ends, which invalidates its open files.
        self._root = _Directory()
        self._locked = False
        self._is_powered_off = False  # Every operation raises ``PowerLoss`` until the simulated reboot.
        self._power_loss_step: int | None = None  # The value of ``steps`` at which the power will fail, if any.
        self._free_bytes = FREE_BYTES
        self._syncs_until_failure: int | None = None
        self._should_skip_sync: Callable[[], bool] | None = None

    # ---- the Disk interface ----

    def open(self, path: str, *, create: bool = False) -> SimFile:
        """Open a file, and raise the same errors as a real file system. With ``create``, it must not exist yet."""
        self.check_power()
        parent, name = self._parent(path)
        node = parent.live.get(name)
        if create:
            if node is not None:
                raise FileExistsError(errno.EEXIST, "file exists", path)
            node = _Inode()
            parent.change((name, node))
            self.step()
        if node is None:
            raise FileNotFoundError(errno.ENOENT, "no such file", path)
        if isinstance(node, _Directory):
            raise IsADirectoryError(errno.EISDIR, "is a directory", path)
        return SimFile(self, node, path)

    def list(self, path: str = "") -> list[str]:
        self.check_power()
        node = self._find(path)
        if node is None:
            return []
        if isinstance(node, _Inode):
            raise NotADirectoryError(errno.ENOTDIR, "not a directory", path)
        return sorted(node.live)

    def exists(self, path: str) -> bool:
        self.check_power()
        try:
            return self._find(path) is not None
        except NotADirectoryError:
            return False

    def make_directory(self, path: str) -> None:
        """Create a directory unless it exists."""
        self.check_power()
        parent, name = self._parent(path)
        node = parent.live.get(name)
        if isinstance(node, _Inode):
            raise FileExistsError(errno.EEXIST, "file exists", path)
        if node is None:
            parent.change((name, _Directory()))
            self.step()

    def rename(self, old: str, new: str) -> None:
        """Rename a file or directory, with the errors of a real file system.

        Within one directory, the change is atomic. Across directories, a power loss can keep either half without the
        other.
        """
        self.check_power()
        old_parent, old_name = self._parent(old)
        new_parent, new_name = self._parent(new)
        node = old_parent.live.get(old_name)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, "no such file", old)
        if old == new:
            return
        replaced = new_parent.live.get(new_name)
        if new.startswith(old + "/"):
            raise OSError(errno.EINVAL, "a directory cannot be moved into itself", new)
        if isinstance(replaced, _Directory) and isinstance(node, _Inode):
            raise IsADirectoryError(errno.EISDIR, "is a directory", new)
        if isinstance(replaced, _Inode) and isinstance(node, _Directory):
            raise NotADirectoryError(errno.ENOTDIR, "not a directory", new)
        if isinstance(replaced, _Directory) and replaced.live:
            raise OSError(errno.ENOTEMPTY, "directory not empty", new)
        self._release_space(replaced)
        if old_parent is new_parent:
            old_parent.change((old_name, None), (new_name, node))
        else:
            new_parent.change((new_name, node))
            old_parent.change((old_name, None))
        self.step()

    def remove(self, path: str) -> None:
        """Remove a file or an empty directory."""
        self.check_power()
        parent, name = self._parent(path)
        node = parent.live.get(name)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, "no such file", path)
        if isinstance(node, _Directory) and node.live:
            raise OSError(errno.ENOTEMPTY, "directory not empty", path)
        self._release_space(node)
        parent.change((name, None))
        self.step()

    def sync_directory(self, path: str = "") -> None:
        """Make the directory's entries durable, unless a test has injected a fault."""
        self.check_power()
        node = self._find(path)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, "no such directory", path)
        if isinstance(node, _Inode):
            raise NotADirectoryError(errno.ENOTDIR, "not a directory", path)
        self.step()
        if self.should_fail_sync():
            raise OSError(errno.EIO, "input/output error", path)
        if not self.should_skip_sync():
            node.sync()

    def free_bytes(self) -> int:
        self.check_power()
        return self._free_bytes

    def lock(self) -> None:
        self.check_power()
        if self._locked:
            raise BlockingIOError(errno.EAGAIN, "another process has locked the data directory")
        self._locked = True

    def unlock(self) -> None:
        self._locked = False

    # ---- fault injection ----

    def crash(self) -> None:
        """Simulate a process crash. Handles are closed and the lock is released, but no write is lost."""
        self.generation += 1
        self._locked = False

    def power_loss(self, random: Random) -> None:
        """Simulate a power loss and reboot. ``random`` decides which unsynced changes are kept, torn or lost."""
        self.crash()
        self._root.apply_power_loss(random)
        # Restore the power, and cancel any power loss or sync failure that is still scheduled.
        self._is_powered_off = False
        self._power_loss_step = None
        self._syncs_until_failure = None

    def stop_at(self, step: int | None) -> None:
        """Schedule a power loss for the disk operation (a change or sync) with the number ``step``. None cancels it.

        If that operation is a change, it is made without being synced. If it is a sync, it has no effect.
        """
        self._power_loss_step = step

    def fill_after(self, count: int) -> None:
        """Leave ``count`` bytes free. A write that needs more is cut short and fails with ENOSPC."""
        self._free_bytes = count

    def fail_sync(self, after: int = 0) -> None:
        """Make one sync fail with EIO, after ``after`` successful ones."""
        self._syncs_until_failure = after

    def clear_faults(self) -> None:
        """Cancel any scheduled power loss or sync failure, and restore the free space."""
        self._power_loss_step = self._syncs_until_failure = None
        self._free_bytes = FREE_BYTES

    def skip_syncs_when(self, predicate: Callable[[], bool] | None) -> None:
        """Make each sync report success without doing anything if ``predicate`` returns true."""
        self._should_skip_sync = predicate

    def flip_bit(self, path: str, offset: int, bit: int = 0) -> None:
        """Flip one bit of a file in both its live and durable content."""
        node = self._find(path)
        if not isinstance(node, _Inode):
            raise FileNotFoundError(errno.ENOENT, "no such file", path)
        node.live[offset] ^= 1 << bit
        if offset < len(node.durable):
            node.durable[offset] ^= 1 << bit

    def clone(self) -> SimDisk:
        """Return an independent copy with the same live and durable state, and with no open handles or lock."""
        cloned = SimDisk()
        cloned._root, cloned._free_bytes = copy.deepcopy(self._root), self._free_bytes
        return cloned

    def synced(self, path: str) -> bytes | None:
        """Return the durable content of ``path``, or None if its directory entry was never synced."""
        node: _Node = self._root
        for name in path.split("/"):
            if not isinstance(node, _Directory) or name not in node.durable:
                return None
            node = node.durable[name]
        return bytes(node.durable) if isinstance(node, _Inode) else None

    # ---- used by the handles ----------------------------------------------------------------------

    def check_power(self) -> None:
        """Raise ``PowerLoss`` if the simulated power has failed and has not been restored."""
        if self._is_powered_off:
            raise PowerLoss

    def step(self) -> None:
        """Count a change or sync, and raise ``PowerLoss`` if one is scheduled for it."""
        self.check_power()
        self.steps += 1
        if self._power_loss_step is not None and self.steps >= self._power_loss_step:
            self._is_powered_off = True
            raise PowerLoss

    def should_fail_sync(self) -> bool:
        """Count a sync, and return whether it is scheduled to fail."""
        self.syncs += 1
        if self._syncs_until_failure is None:
            return False
        self._syncs_until_failure -= 1
        if self._syncs_until_failure >= 0:
            return False
        self._syncs_until_failure = None
        return True

    def should_skip_sync(self) -> bool:
        """Return whether a test has asked for this sync to report success without doing anything."""
        return self._should_skip_sync is not None and self._should_skip_sync()

    def take_bytes(self, count: int) -> int:
        """Allocate up to ``count`` bytes of free space, and return the number allocated."""
        self.check_power()
        taken = min(count, self._free_bytes)
        self._free_bytes -= taken
        return taken

    def give_bytes(self, count: int) -> None:
        """Add ``count`` bytes to the free space. A negative count uses space."""
        self._free_bytes += count

    # ---- names ------------------------------------------------------------------------------------

    def _find(self, path: str) -> _Node | None:
        """Return the node at ``path``, or None. Raises ``NotADirectoryError`` if a parent is a file."""
        node: _Node = self._root
        for name in path.split("/") if path else []:
            if not isinstance(node, _Directory):
                raise NotADirectoryError(errno.ENOTDIR, "not a directory", path)
            if name not in node.live:
                return None
            node = node.live[name]
        return node

    def _parent(self, path: str) -> tuple[_Directory, str]:
        """Return the directory that contains ``path``, and the last component of the path."""
        parent_path, _, name = path.rpartition("/")
        if not name or path.startswith("/") or ".." in path.split("/"):
            raise ValueError(f"{path!r} is not a path inside the data directory")
        parent = self._find(parent_path)
        if isinstance(parent, _Inode):
            raise NotADirectoryError(errno.ENOTDIR, "not a directory", parent_path)
        if parent is None:
            raise FileNotFoundError(errno.ENOENT, "no such directory", parent_path)
        return parent, name

    def _release_space(self, node: _Node | None) -> None:
        if isinstance(node, _Inode):
            self.give_bytes(len(node.live))
