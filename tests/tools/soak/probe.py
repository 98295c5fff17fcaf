"""Runs a module like ``python -m``, with small limits, and with a thread that counts the process's objects on request.

Some tables and caches take days to reach their real limits, which would look like a leak in a run of an hour.
"""

import gc
import json
import os
import runpy
import socket
import sys
import threading
from collections import Counter
from itertools import chain, starmap
from pathlib import Path

from tq import limits

SMALL_LIMITS = {
    "AUDIT_ROWS_MAX": 200,
    "EARLY_PROMISE_KEEP_MS": 60_000,
    "EVENTS_REPLAY_MAX": 2_000,
    "HOOKS_MAX": 10,
    "JOURNAL_SEGMENT_BYTES": limits.MIB,
    "JOURNAL_TAIL_BYTES_MAX": limits.MIB,
    "KEYS_MAX": 20,
    "MANIFESTS_MAX": 8,
    "NAMED_LIMITS_MAX": 10,
    "NAMES_MAX": 192,
    "STREAM_KEEP_MS": 60_000,
}
TIMEOUT_S = 120


def command(module: str, *arguments: str) -> list[str]:
    return [sys.executable, "-m", __name__, module, *arguments]


def count_objects(folder: Path, pid: int, *, includes_garbage: bool) -> dict[str, int]:
    """Return the number of objects of each type in a process that was started with ``command`` in ``folder``."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(TIMEOUT_S)
        connection.connect(str(folder / f"{pid}.probe"))
        connection.sendall(bytes([includes_garbage]))
        with connection.makefile() as reply:
            return dict(json.load(reply))


def _serve(listener: socket.socket) -> None:
    while True:
        with listener.accept()[0] as connection:
            (includes_garbage,) = connection.recv(1)
            if not includes_garbage:
                gc.collect()
            connection.sendall(json.dumps(_take_census()).encode())


def _take_census() -> dict[str, int]:
    # Another thread fails with SystemError if it resizes an unfinished tuple that the list of objects refers to. These
    # iterators create and release that list within one call of `list`, during which no other thread runs.
    objects = chain.from_iterable(starmap(gc.get_objects, [()]))
    counts = Counter(list(map(type, objects)))
    # The collector does not list strings, numbers or the containers that hold only those, but they are allocated.
    census = Counter({"allocations": sys.getallocatedblocks()})
    for cls, count in counts.items():
        census[f"objects {cls.__module__}.{cls.__qualname__}"] += count
    return census


def _main() -> None:
    for name, value in SMALL_LIMITS.items():
        assert getattr(limits, name) > value, name
        setattr(limits, name, value)
    path = Path(f"{os.getpid()}.probe")
    path.unlink(missing_ok=True)  # An earlier process can have had the same ID.
    listener = socket.create_server(str(path), family=socket.AF_UNIX)  # type: ignore[arg-type]  # A path.
    threading.Thread(target=_serve, args=(listener,), daemon=True).start()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    _main()
