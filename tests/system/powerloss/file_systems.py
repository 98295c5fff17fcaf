"""Small file systems for the full-disk scenarios, which run in a private mount namespace."""

import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from tq.limits import MIB

# The options of each `mkfs`, and the space in MiB that an image needs in addition to its files.
IMAGES = {"ext4": (["-m0", "-b4096"], 64), "xfs": ([], 320), "btrfs": ([], 320)}
FILE_SYSTEMS = ["tmpfs", *IMAGES]


def list_cases(names: list[str], in_ci: list[tuple[str, str]]) -> list[Any]:
    """Combine each scenario with each file system. Those that are not ``in_ci`` belong to the release suite."""
    return [
        pytest.param(name, file_system, marks=[] if (name, file_system) in in_ci else [pytest.mark.release])
        for name in names
        for file_system in FILE_SYSTEMS
    ]


def run_scenario(module: str, name: str, file_system: str, directory: Path) -> None:
    """Run a scenario in its own mount namespace, or skip the test if this machine cannot mount the file system."""
    unshare = ["unshare", "--mount", *(["--user", "--map-root-user"] if os.geteuid() else [])]
    if not shutil.which("unshare") or subprocess.call([*unshare, "mount", "-t", "tmpfs", "small", directory]):
        pytest.skip("nothing can be mounted here")
    if file_system in IMAGES and (os.geteuid() or not os.path.exists("/dev/loop-control")):
        pytest.skip("an image needs root and a loop device")
    if file_system in IMAGES and not shutil.which(f"mkfs.{file_system}"):
        pytest.skip(f"mkfs.{file_system} is not installed")
    command = [*unshare, sys.executable, "-m", module, name, file_system, str(directory)]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stdout + process.stderr


def mount(file_system: str, directory: Path, mib: int) -> None:
    """Mount a file system that has about ``mib`` MiB of free space."""
    directory.mkdir(parents=True)
    if file_system == "tmpfs":
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={mib}m", "small", directory], check=True)
        return
    options, overhead_mib = IMAGES[file_system]
    image = directory.with_suffix(".image")
    with image.open("xb") as file:
        file.truncate((mib + overhead_mib) * MIB)
    subprocess.run([f"mkfs.{file_system}", "-q", *options, image], check=True, capture_output=True)
    subprocess.run(["mount", "-o", "loop", image, directory], check=True)
    image.unlink()  # The loop device keeps it until the namespace ends.
    with (directory / ".ballast").open("xb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(directory).free - mib * MIB)


def fill(path: Path, *, free_bytes: int = 0) -> None:
    """Append to a file until its disk rejects writes, or has only ``free_bytes`` left."""
    with path.open("ab", buffering=0) as file:
        for size in MIB, 4096:
            with suppress(OSError):
                while not free_bytes or shutil.disk_usage(path).free >= free_bytes + size:
                    file.write(bytes(size))
            os.fsync(file.fileno())  # This returns the space that the file system has set aside for the writes.


def remove(path: Path) -> None:
    """Delete a file, and wait until its space counts as free, which btrfs and XFS delay."""
    path.unlink()
    subprocess.run(["sync", "--file-system", path.parent], check=True)


@contextmanager
def keep_filling(path: Path) -> Iterator[None]:
    """Take all space that becomes free during the block, as a busy log does. Then delete the file."""
    is_done = threading.Event()

    def write() -> None:
        while not is_done.wait(0.002):
            fill(path)

    fill(path)
    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()
        remove(path)
