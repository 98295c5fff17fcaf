"""Records calls with strace, which sees every system call."""

import os
import re
import shutil
import subprocess
from pathlib import Path

from tests.system.powerloss.calls import Call, RecordingFailed, Translator

TRACED = (
    "open,openat,openat2,creat,mkdir,mkdirat,rename,renameat,renameat2,unlink,unlinkat,rmdir,link,linkat,symlink,symlinkat,"
    "lseek,write,writev,pwrite64,pwritev,pwritev2,ftruncate,truncate,fallocate,fsync,fdatasync,sync_file_range,"
    "mmap,msync,sendfile,copy_file_range,io_uring_setup"
)
STRING_BYTES_MAX = 100_000_000
MAPPED_FILES = ("lock.mdb",)  # LMDB's reader table is recreated on each start.

_UNFINISHED = re.compile(r"^(\d+) +(.*) <unfinished \.\.\.>$", re.DOTALL)
_ENDED = re.compile(r"^(\d+) +<\.\.\. \w+ resumed>(.*)$", re.DOTALL)
_LINE = re.compile(r"^(?:\d+ +)?(\w+)\((.*)\) += (-?\d+|\?|0x[0-9a-f]+)(.*)$", re.DOTALL)
_DESCRIPTOR = re.compile(r"^(-?\d+)<((?:\\x[0-9a-f]{2})*)>")
_TEXT = re.compile(r'"((?:\\x[0-9a-f]{2})*)"(\.\.\.)?')


def skip_reason() -> str | None:
    """Return the reason why this recorder cannot be used here, or None."""
    if shutil.which("strace") is None:
        return "strace is not installed"
    probe = subprocess.run(["strace", "-qq", "-e", "trace=none", "true"], capture_output=True, check=False)
    return None if probe.returncode == 0 else f"strace may not trace here: {probe.stderr.decode().strip()}"


def record(argv: list[str], root: Path, ack_log: Path, folder: Path) -> list[Call]:
    """Run ``argv`` to completion and return its calls. Raises ``RecordingFailed``."""
    trace = folder / "strace"
    reader = _Reader(Translator(str(root), str(ack_log)))
    options = ["-f", "-qq", "-y", "-xx", "-s", str(STRING_BYTES_MAX), "-e", f"trace={TRACED}", "-e", "signal=none"]
    process = subprocess.run(["strace", *options, "-o", str(trace), *argv], capture_output=True, check=False)
    if process.returncode != 0:
        raise RecordingFailed(process.stderr.decode())
    with trace.open() as lines:
        for line in lines:
            reader.take(line.rstrip("\n"))
    return reader.to.calls


class _Reader:
    """Parses strace output line by line, and tracks file positions for writes without an offset.

    Calls of different threads or processes may overlap (an import can run a program), unless they affect recorded
    files.
    """

    def __init__(self, to: Translator) -> None:
        self.to = to
        self._positions: dict[int, int] = {}
        self._unfinished: dict[str, str] = {}  # by thread

    def take(self, line: str) -> None:
        if (unfinished := _UNFINISHED.match(line)) is not None:
            self._unfinished[unfinished[1]] = unfinished[2]
        elif (ended := _ENDED.match(line)) is not None:
            before = len(self.to.calls)
            self._call(self._unfinished.pop(ended[1]) + ended[2])
            if len(self.to.calls) > before:
                raise RecordingFailed(f"two threads made concurrent calls, so their order is unknown: {line[:200]}")
        else:
            self._call(line)

    def _call(self, line: str) -> None:
        match = _LINE.match(line)
        if match is None:
            raise RecordingFailed(f"cannot parse strace output: {line[:200]}")
        name, arguments, result, rest = match.groups()
        if result == "?" or result.startswith("-"):
            return
        strings = _TEXT.findall(arguments)
        if any(cut for _, cut in strings):
            raise RecordingFailed(f"strace truncated a string: {line[:200]}")
        texts = [_bytes(text) for text, _ in strings]
        if name in ("write", "writev", "pwrite64", "pwritev"):
            self._written(name, arguments, b"".join(texts), int(result))
        elif name in ("open", "openat", "creat"):
            flags = os.O_CREAT | os.O_TRUNC if name == "creat" else _flags(arguments)
            descriptor, path = _descriptor(result + rest)
            self._positions[descriptor] = 0
            self.to.opened(descriptor, path, flags)
        elif name == "lseek":
            self._positions[_descriptor(arguments)[0]] = int(result)
        else:
            self._named(name, arguments, [text.decode(errors="replace") for text in texts])

    def _written(self, name: str, arguments: str, data: bytes, result: int) -> None:
        if len(data) != result:
            raise RecordingFailed(f"{name}({arguments[:100]}: only {result} of {len(data)} bytes")
        descriptor, path = _descriptor(arguments)
        if name.startswith("p"):
            offset = int(arguments.rsplit(",", 1)[1])
        else:
            offset = self._positions.get(descriptor, 0)
            self._positions[descriptor] = offset + len(data)
        self.to.wrote(descriptor, path, offset, data)

    def _named(self, name: str, arguments: str, texts: list[str]) -> None:
        to = self.to
        _, path = _descriptor(arguments)
        match name:
            case "ftruncate":
                to.truncated(path, int(arguments.rsplit(",", 1)[1]))
            case "fsync" | "fdatasync":
                to.synced(path)
            case "rename":
                to.renamed(texts[0], texts[1])
            case "mkdir":
                to.made_directory(texts[0])
            case "unlink" | "rmdir":
                to.removed(texts[0])
            case "mmap":
                _, mapped = _descriptor(arguments.split(", ")[4])
                if "PROT_WRITE" in arguments and "MAP_SHARED" in arguments and not mapped.endswith(MAPPED_FILES):
                    to.reject_unsupported("a writable map", mapped)
            case _:
                for affected in (path, *texts):
                    to.reject_unsupported(name, affected)


def _descriptor(text: str) -> tuple[int, str]:
    match = _DESCRIPTOR.match(text)
    return (int(match[1]), _bytes(match[2]).decode()) if match else (-1, "")


def _flags(arguments: str) -> int:
    flags = 0
    for name in re.findall(r"O_\w+", arguments):
        flags |= getattr(os, name)
    return flags


def _bytes(text: str) -> bytes:
    return bytes.fromhex(text.replace("\\x", ""))
