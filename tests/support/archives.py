"""Unpacks tar archives of tests."""

from __future__ import annotations

import tarfile
from pathlib import Path


def unpack_all(archive: tarfile.TarFile, folder: Path) -> None:
    """The first patches of Python 3.11 know no filters; later versions warn of who names none."""
    if hasattr(tarfile, "data_filter"):
        archive.extractall(folder, filter="data")
    else:
        archive.extractall(folder)
