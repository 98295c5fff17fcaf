"""Reads the application's Prometheus metrics from the files that each of a worker's processes writes.

prometheus_client names these files ``KIND_PID.db``, and never deletes them. A worker that recycles its children would
accumulate files, and gauges would accumulate ``pid`` labels. The values of an exited process are therefore moved into
one file per kind, ``KIND_exited.db``. The files are memory-mapped, so the values of a killed process are complete too.
"""

from __future__ import annotations

import operator
import threading
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import psutil
from prometheus_client import Metric
from prometheus_client.mmap_dict import MmapedDict
from prometheus_client.multiprocess import MultiProcessCollector

from tq.attempt.logger import get_log

EXITED: Final = "exited"
MOST_RECENT: Final = "gauge_mostrecent"
COMBINE_BY_KIND: Final[dict[str, Callable[[float, float], float]]] = {
    "counter": operator.add,
    "histogram": operator.add,
    "summary": operator.add,
    "gauge_sum": operator.add,
    "gauge_min": min,
    "gauge_max": max,
    MOST_RECENT: lambda _older, newer: newer,
}
"""How to combine the values of exited processes. Gauges in the modes ``all`` and ``live...`` end with their process."""


class ProcessFiles:
    """The metric files in one directory. The methods are thread-safe."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        # An exited process's values are moved into a combined file. The lock keeps a scrape from counting them twice.
        self._lock = threading.Lock()

    def collect(self) -> Iterable[Metric]:
        """Return the metrics of all running and exited processes, combined. Corrupt files are left out."""
        # First merge the files of exited processes, so that they do not accumulate.
        self.compact()
        with self._lock:
            paths = [path for path in self._directory.glob("*.db") if _has_content(path)]
            try:
                return _merge(paths)
            except Exception:  # noqa: BLE001 - `_is_intact` reports the error
                return _merge(filter(_is_intact, paths))

    def compact(self) -> None:
        """Move the values of exited processes into the combined files, and delete those processes' files."""
        with self._lock:
            for path in list(self._directory.glob("*.db")):
                # Each file is named KIND_PID.db. A combined file has a word instead of the PID.
                kind, _, pid = path.stem.rpartition("_")
                if pid.isdigit() and not psutil.pid_exists(int(pid)):
                    # The other kinds are gauges whose values end with their process.
                    if kind in COMBINE_BY_KIND and _has_content(path) and _is_intact(path):
                        _add_values(path, self._directory / f"{kind}_{EXITED}.db", kind)
                    path.unlink(missing_ok=True)


def _merge(paths: Iterable[Path]) -> list[Metric]:
    return list(MultiProcessCollector.merge([str(path) for path in paths]))  # type: ignore[no-untyped-call]


def _is_intact(path: Path) -> bool:
    """Return whether a file can be parsed, and log a warning if it is corrupt. Raises OSError if it cannot be read."""
    try:
        _merge([path])
    except OSError:
        raise
    except Exception as error:  # noqa: BLE001 - a corrupt file raises various errors
        get_log().warning("ignoring a corrupt metrics file", file=str(path), error=repr(error))
        return False
    return True


def _has_content(path: Path) -> bool:
    """Return whether a file is not empty. A new file is briefly empty, and stays empty if its process is killed."""
    try:
        return path.stat().st_size > 0
    except FileNotFoundError:  # The application has deleted the file, with prometheus_client's `mark_process_dead`.
        return False


def _add_values(source: Path, combined: Path, kind: str) -> None:
    file: Any = MmapedDict(str(combined))  # type: ignore[no-untyped-call]
    with closing(file):
        stored = {key: (value, set_at) for key, value, set_at in file.read_all_values()}
        for key, value, set_at, _position in file.read_all_values_from_file(str(source)):
            if key in stored:
                stored_value, stored_at = stored[key]
                # This kind of gauge keeps the value that was set last, so an older one is ignored.
                if kind == MOST_RECENT and set_at <= stored_at:
                    continue
                value = COMBINE_BY_KIND[kind](stored_value, value)
            file.write_value(key, value, set_at)
