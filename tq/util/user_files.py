"""Reading of keys, certificates and configuration files in the encodings that editors and other tools produce."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tq import limits, portability
from tq.util.redact import mask_unusable

BYTES_MAX: Final = 16 * limits.MIB
"""The maximum file size, which is larger than a bundle of all public CA certificates."""
UTF_16_BOMS: Final = (b"\xff\xfe", b"\xfe\xff")
BOMS: Final = (*UTF_16_BOMS, b"\xef\xbb\xbf")
"""All byte order marks, including the one that Windows writes in UTF-8 files."""


def read(path: str | os.PathLike[str]) -> bytes:
    """Read a whole file. Raises OSError, also if the file is larger than ``BYTES_MAX``."""
    with open(path, "rb") as file:
        data = file.read(BYTES_MAX + 1)
    if len(data) > BYTES_MAX:
        raise OSError(errno.EFBIG, os.strerror(errno.EFBIG), os.fspath(path))
    return data


def describe_failure(path: str | os.PathLike[str], error: OSError) -> str:
    """Return the path and the reason why it cannot be read.

    The path may be a misplaced API key. Do not chain ``error``, because it quotes the path too.
    """
    return f"{mask_unusable(os.fspath(path))}: {error.strerror}"


def read_text(path: str | os.PathLike[str]) -> str:
    """Read a file and decode it with ``decode_text``. Raises OSError or ValueError."""
    return decode_text(read(path))


def decode_text(data: bytes) -> str:
    """Decode UTF-8, or UTF-16 with a byte order mark. Raises ValueError, which gives the invalid line."""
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
    """Convert the contents of a CA file to the ``cadata`` argument of the ``ssl`` module.

    A binary DER certificate, as Windows exports it, starts with the byte 0x30 and is returned unchanged. Anything else
    is returned as PEM text.
    """
    if data.startswith(b"\x30") and b"-----BEGIN" not in data:
        return data
    return normalize_pem(data).decode()


def normalize_pem(data: bytes) -> bytes:
    """Convert PEM to plain ASCII, which all libraries can read."""
    return data.decode("utf-16" if data.startswith(UTF_16_BOMS) else "utf-8", "ignore").encode("ascii", "ignore")


@contextmanager
def open_pem_path(path: str) -> Iterator[str]:
    """Yield a path from which OpenSSL can read the PEM file, even if it has a byte order mark. Raises OSError."""
    data = read(path)
    if not data.startswith(BOMS):
        yield path
        return
    with portability.secret_as_path(normalize_pem(data)) as converted_path:
        yield converted_path
