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
UTF_16: Final = (b"\xff\xfe", b"\xfe\xff")
"""How such files begin."""
MARKS: Final = (*UTF_16, b"\xef\xbb\xbf")
"""The same, and how Windows begins UTF-8."""


def read(path: str | os.PathLike[str]) -> bytes:
    """All of a file. Raises OSError."""
    with open(path, "rb") as file:
        data = file.read(BYTES_MAX + 1)
    if len(data) > BYTES_MAX:
        raise OSError(errno.EFBIG, os.strerror(errno.EFBIG), os.fspath(path))
    return data


def text(path: str | os.PathLike[str]) -> str:
    """See ``text_of``. Raises OSError, ValueError."""
    return text_of(read(path))


def text_of(data: bytes) -> str:
    """Of a file that somebody has saved: UTF-8, or what else says of itself what it
    is. Raises ValueError: save it as UTF-8."""
    try:
        text = data.decode("utf-16" if data.startswith(UTF_16) else "utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not valid UTF-8. Save the file as UTF-8") from None
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise ValueError(f"line {line} contains a NUL character. Save the file as UTF-8")
    return text


def certificates(data: bytes) -> str | bytes:
    """As ``ssl`` takes them by ``cadata``: PEM, or one as Windows exports it (DER)."""
    if data.startswith(b"\x30") and b"-----BEGIN" not in data:
        return data
    return pem(data).decode()


def pem(data: bytes) -> bytes:
    """As all libraries read it."""
    return data.decode("utf-16" if data.startswith(UTF_16) else "utf-8", "ignore").encode("ascii", "ignore")


@contextmanager
def as_pem(path: str) -> Iterator[str]:
    """A name by which OpenSSL can read a file of PEM that Windows has saved. Raises OSError."""
    data = read(path)
    if not data.startswith(MARKS):
        yield path
        return
    memory = os.memfd_create("pem", os.MFD_CLOEXEC)  # a private key is written to no disk
    try:
        os.write(memory, pem(data))
        yield f"/proc/self/fd/{memory}"
    finally:
        os.close(memory)
