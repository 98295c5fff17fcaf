"""Extraction of tar archives for tests."""

import tarfile
from pathlib import Path


def unpack_all(archive: tarfile.TarFile, directory: Path) -> None:
    """Extract with the data filter if it exists. Early 3.11 releases lack it, and later ones warn without it."""
    if hasattr(tarfile, "data_filter"):
        archive.extractall(directory, filter="data")
    else:
        archive.extractall(directory)
