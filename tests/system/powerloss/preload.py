"""Records calls with an LD_PRELOAD library (preload.c), for machines that have a C compiler but no strace.

It misses calls that bypass libc or use a function that preload.c does not wrap. The tests compare both recorders where
both are available.
"""

import os
import shutil
import struct
import subprocess
import sys
from pathlib import Path

from tests.system.powerloss.calls import Call, RecordingFailed, Translator

SOURCE = Path(__file__).with_name("preload.c")
COMPILERS = ("cc", "gcc", "clang")

_HEAD = struct.Struct("=ciqII")


def skip_reason() -> str | None:
    """Return the reason why this recorder cannot be used here, or None."""
    if not sys.platform.startswith("linux"):
        return "LD_PRELOAD is for Linux"
    return None if compiler() else "no C compiler (cc, gcc, clang) is installed"


def record(argv: list[str], root: Path, ack_log: Path, folder: Path) -> list[Call]:
    """Run ``argv`` to completion and return its calls. Raises ``RecordingFailed``."""
    library, journal = folder / "preload.so", folder / "recorded"
    built = subprocess.run(
        [compiler(), "-shared", "-fPIC", "-O1", "-o", str(library), str(SOURCE), "-ldl"],
        capture_output=True,
        check=False,
    )
    if built.returncode != 0:
        raise RecordingFailed(built.stderr.decode())
    translator = Translator(str(root), str(ack_log))
    environ = {**os.environ, "LD_PRELOAD": str(library), "TQ_RECORD_TO": str(journal)}
    process = subprocess.run(argv, env=environ, capture_output=True, check=False)
    if process.returncode != 0:
        raise RecordingFailed(process.stderr.decode())
    _read(journal.read_bytes(), translator)
    return translator.calls


def compiler() -> str:
    """Return the path of a C compiler, or an empty string."""
    return next((path for name in COMPILERS if (path := shutil.which(name))), "")


def _read(data: bytes, translator: Translator) -> None:
    position = 0
    while position < len(data):
        kind, descriptor, number, first_bytes, second_bytes = _HEAD.unpack_from(data, position)
        position += _HEAD.size
        first = data[position : position + first_bytes].decode()
        second = data[position + first_bytes : position + first_bytes + second_bytes]
        position += first_bytes + second_bytes
        match kind:
            case b"o":
                translator.opened(descriptor, first, number)
            case b"w":
                translator.wrote(descriptor, first, number, second)
            case b"t":
                translator.truncated(first, number)
            case b"s":
                translator.synced(first)
            case b"r":
                translator.renamed(first, second.decode())
            case b"m":
                translator.made_directory(first)
            case b"d":
                translator.removed(first)
            case _:
                raise RecordingFailed(f"record {kind!r} before byte {position} is not understood")
