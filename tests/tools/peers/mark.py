"""The benchmark task for every system. It writes one byte to a pipe, so that all systems are counted the same way."""

import os

Document = dict[str, str]
DOCUMENT: Document = {f"field{number:02}": "x" * 38 for number in range(20)}
"""Every task's argument, which is 1 KB as JSON."""

_pipes: dict[int, int] = {}  # by process ID, because some workers fork


def read_worker_size() -> int:
    """Return the setting that is being measured, for a worker that has no command-line option for it."""
    return int(os.environ["PEERS_SIZE"])


def run_task(document: Document) -> None:
    assert document == DOCUMENT
    ran()


def ran() -> None:
    pid = os.getpid()
    if pid not in _pipes:
        _pipes[pid] = os.open(os.environ["PEERS_PIPE"], os.O_WRONLY)
    os.write(_pipes[pid], b"x")
