"""Files that people and programs have saved for tq: keys, certificates, configurations. Here is how they are read."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tq import limits

BYTES_MAX: Final = 16 * limits.MIB
"""More than the certificates of all the signers of the world."""
UTF_16_BOMS: Final = (b"\xff\xfe", b"\xfe\xff")
"""How such files begin."""
BOMS: Final = (*UTF_16_BOMS, b"\xef\xbb\xbf")
"""The same, and how Windows begins UTF-8."""


def read(path: str | os.PathLike[str]) -> bytes:
    """All of a file. Raises OSError."""
    with open(path, "rb") as file:
        data = file.read(BYTES_MAX + 1)
    if len(data) > BYTES_MAX:
        raise OSError(errno.EFBIG, os.strerror(errno.EFBIG), os.fspath(path))
    return data


def read_text(path: str | os.PathLike[str]) -> str:
    """See ``text_of``. Raises OSError, ValueError."""
    return decode_text(read(path))


def decode_text(data: bytes) -> str:
    """Of a file that somebody has saved: UTF-8, or what else says of itself what it
    is. Raises ValueError: save it as UTF-8."""
    try:
        text = data.decode("utf-16" if data.startswith(UTF_16_BOMS) else "utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not valid UTF-8. Save the file as UTF-8") from None
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise ValueError(f"line {line} contains a NUL character. Save the file as UTF-8")
    return text


def to_cadata(data: bytes) -> str | bytes:
    """As ``ssl`` takes them by ``cadata``: PEM, or one as Windows exports it (DER)."""
    if data.startswith(b"\x30") and b"-----BEGIN" not in data:
        return data
    return normalize_pem(data).decode()


def normalize_pem(data: bytes) -> bytes:
    """As all libraries read it."""
    return data.decode("utf-16" if data.startswith(UTF_16_BOMS) else "utf-8", "ignore").encode("ascii", "ignore")


@contextmanager
def open_pem_path(path: str) -> Iterator[str]:
    """A name by which OpenSSL can read a file of PEM that Windows has saved. Raises OSError."""
    data = read(path)
    if not data.startswith(BOMS):
        yield path
        return
    memory = os.memfd_create("pem", os.MFD_CLOEXEC)  # a private key is written to no disk
    try:
        os.write(memory, normalize_pem(data))
        yield f"/proc/self/fd/{memory}"
    finally:
        os.close(memory)
