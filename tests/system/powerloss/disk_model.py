"""Models a disk after power loss. Earlier calls are replayed, and unsynced changes survive only in part.

Each file has its durable bytes and a queue of writes since its last sync. Each directory has its durable names and a
queue of changes. The loss mode decides which queued changes reached the disk:

    nothing        none of them
    everything     all of them, as if the kernel had flushed its cache
    prefix         the first writes, with the last of them torn at a sector boundary
    last           only the last write to each file
    sectors        any subset of the sectors, in any order

A 512-byte sector is written atomically, as on real disks. The store relies on that for its meta pages. If a file has
grown but its new bytes were lost, it either contains zeros or keeps its old size. A truncation zeroes the rest of the
new last page and changes the size, and either part can survive without the other.
"""

from collections.abc import Iterable
from pathlib import Path

from tests.system.powerloss.calls import Call, Create, MakeDirectory, Mark, Remove, Rename, Sync, Truncate, Write
from tq.system import Random

SECTOR_BYTES = 512
PAGE_BYTES = 4096
LOSSES = ("nothing", "everything", "prefix", "last", "sectors")

Piece = tuple[int, bytes | None]  # a write, or a truncation if the data is None


class _File:
    def __init__(self) -> None:
        self.durable = bytearray()
        self.size = 0  # as the process sees it
        self.queue: list[Piece] = []

    def play(self, piece: Piece) -> None:
        at, data = piece
        if data is None:
            self._resize(at)
        else:
            if len(self.durable) < at + len(data):
                self._resize(at + len(data))
            self.durable[at : at + len(data)] = data

    def _resize(self, size: int) -> None:
        del self.durable[size:]
        self.durable.extend(bytes(size - len(self.durable)))

    def copy(self) -> _File:
        duplicate = _File()
        duplicate.durable, duplicate.size, duplicate.queue = bytearray(self.durable), self.size, list(self.queue)
        return duplicate

    def lose(self, mode: str, random: Random) -> None:
        queue, self.queue = self.queue, []
        if mode == "everything":
            surviving = queue
        elif mode == "prefix":
            surviving = queue[: random.below(len(queue) + 1)]
            if surviving:
                pieces = _sectors(surviving.pop(), len(self.durable))
                surviving += pieces[: random.below(len(pieces) + 1)]
        elif mode == "last":
            surviving = queue[-1:]
        elif mode == "sectors":
            surviving = [piece for write in queue for piece in _sectors(write, len(self.durable)) if random.below(2)]
            surviving.sort(key=lambda _: random.below(1 << 30))
        else:
            surviving = []
        for piece in surviving:
            self.play(piece)


def _sectors(piece: Piece, durable_size: int) -> list[Piece]:
    """Split a change into the parts that reach the disk independently."""
    at, data = piece
    if data is None:
        zeros = bytes(max(0, min(-at % PAGE_BYTES, durable_size - at)))
        return [*(_sectors((at, zeros), durable_size) if zeros else []), piece]
    first = SECTOR_BYTES - at % SECTOR_BYTES
    starts = [0, *range(first, len(data), SECTOR_BYTES)]
    ends = [*starts[1:], len(data)]
    return [(at + start, data[start:end]) for start, end in zip(starts, ends, strict=True)]


class _Directory:
    def __init__(self) -> None:
        self.live: dict[str, _Node] = {}
        self.durable: dict[str, _Node] = {}
        self.queue: list[list[tuple[str, _Node | None]]] = []

    def change(self, *step: tuple[str, _Node | None]) -> None:
        self.queue.append(list(step))
        _apply(self.live, step)

    def copy(self, copies: dict[int, _Node]) -> _Directory:
        duplicate = _Directory()
        copies[id(self)] = duplicate
        duplicate.live = {name: _copied(node, copies) for name, node in self.live.items()}
        duplicate.durable = {name: _copied(node, copies) for name, node in self.durable.items()}
        duplicate.queue = [
            [(name, None if node is None else _copied(node, copies)) for name, node in step] for step in self.queue
        ]
        return duplicate

    def lose(self, mode: str, random: Random) -> None:
        if mode in ("everything", "last"):
            surviving = self.queue
        elif mode == "prefix":
            surviving = self.queue[: random.below(len(self.queue) + 1)]
        elif mode == "sectors":
            surviving = [step for step in self.queue if random.below(2)]
        else:
            surviving = []
        for step in surviving:
            _apply(self.durable, step)
        self.queue = []
        for name in sorted(self.durable):
            self.durable[name].lose(mode, random)


_Node = _File | _Directory


def _copied(node: _Node, copies: dict[int, _Node]) -> _Node:
    if id(node) not in copies:
        copies[id(node)] = node.copy() if isinstance(node, _File) else node.copy(copies)
    return copies[id(node)]


def _apply(names: dict[str, _Node], step: Iterable[tuple[str, _Node | None]]) -> None:
    for name, node in step:
        if node is None:
            names.pop(name, None)
        else:
            names[name] = node


class DiskModel:
    """A simulated disk. Call ``begin`` and ``end`` for each call. A power loss between them interrupts the call."""

    def __init__(self) -> None:
        self._root = _Directory()

    def begin(self, call: Call) -> None:
        """Queue the call's change, which may now be partly written. A sync has no effect until ``end``."""
        match call:
            case Create(path):
                parent, name = self._parent(path)
                parent.change((name, _File()))
            case MakeDirectory(path):
                parent, name = self._parent(path)
                parent.change((name, _Directory()))
            case Remove(path):
                parent, name = self._parent(path)
                parent.change((name, None))
            case Rename(old, new):
                self._rename(old, new)
            case Write(path, offset, data):
                file = self._file(path)
                at = file.size if offset is None else offset
                file.queue.append((at, data))
                file.size = max(file.size, at + len(data))
            case Truncate(path, size):
                file = self._file(path)
                file.queue.append((size, None))
                file.size = size
            case Sync() | Mark():
                pass

    def end(self, call: Call) -> None:
        if isinstance(call, Sync):
            self._sync(self._node(call.path))
        elif isinstance(call, Write) and call.is_synced:
            file = self._file(call.path)
            file.play(file.queue.pop())

    def copy(self) -> DiskModel:
        duplicate = DiskModel()
        duplicate._root = self._root.copy({})
        return duplicate

    def lost(self, mode: str, random: Random) -> DiskModel:
        """Return a copy of the disk after a power loss in the given mode."""
        duplicate = self.copy()
        duplicate._root.lose(mode, random)
        return duplicate

    def write_to(self, root: Path) -> None:
        """Write the durable state to real files."""
        _write(self._root, root)

    def _sync(self, node: _Node) -> None:
        if isinstance(node, _File):
            for piece in node.queue:
                node.play(piece)
        else:
            for step in node.queue:
                _apply(node.durable, step)
        node.queue = []

    def _rename(self, old: str, new: str) -> None:
        node = self._node(old)
        old_parent, old_name = self._parent(old)
        new_parent, new_name = self._parent(new)
        if old_parent is new_parent:
            old_parent.change((old_name, None), (new_name, node))
        else:  # Each directory's change can survive without the other's.
            old_parent.change((old_name, None))
            new_parent.change((new_name, node))

    def _parent(self, path: str) -> tuple[_Directory, str]:
        parent_path, _, name = path.rpartition("/")
        parent = self._node(parent_path)
        assert isinstance(parent, _Directory)
        return parent, name

    def _file(self, path: str) -> _File:
        node = self._node(path)
        assert isinstance(node, _File), path
        return node

    def _node(self, path: str) -> _Node:
        node: _Node = self._root
        for name in path.split("/") if path else []:
            assert isinstance(node, _Directory), path
            node = node.live[name]
        return node


def _write(directory: _Directory, root: Path) -> None:
    root.mkdir(mode=0o700)
    for name, node in directory.durable.items():
        if isinstance(node, _Directory):
            _write(node, root / name)
        else:
            (root / name).write_bytes(node.durable)
