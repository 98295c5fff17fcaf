"""Assembles one scrape from the worker's own metrics, its processes' files and the application's default registry.

prometheus_client names each process's files ``KIND_PID.db``, and never deletes them. A worker that recycles its
children would accumulate files, and gauges would accumulate ``pid`` labels. The values of an exited process are
therefore moved into one file per kind, ``KIND_exited.db``. The files are memory-mapped, so the values of a killed
process are complete too.
"""

import operator
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import closing
from copy import copy
from pathlib import Path
from typing import Any, Final

import psutil
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, Info, Metric, Summary
from prometheus_client.mmap_dict import MmapedDict
from prometheus_client.multiprocess import MultiProcessCollector
from prometheus_client.samples import Sample

from tq.attempt.logger import get_log
from tq.runtime.capability import Capability

STORED_IN_FILES: Final = (Counter, Gauge, Histogram, Summary)


class Scrape:
    """The registry that prometheus_client's HTTP handler reads. A faulty collector does not hide the other ones."""

    def __init__(
        self, collectors: Sequence[Any], registry: CollectorRegistry, sample_names: Collection[str] | None = None
    ) -> None:
        """``collectors`` take precedence over ``registry``. If ``sample_names`` is given, other samples are omitted."""
        self._collectors = collectors
        self._registry = registry
        self._sample_names = sample_names
        self._can_list_collectors = COLLECTOR_LIST.is_available()

    def restricted_registry(self, names: Iterable[str]) -> Scrape:
        """Return a scrape of only the samples that a request lists in its ``name[]`` parameters."""
        return Scrape(self._collectors, self._registry, set(names))

    def collect(self) -> Iterator[Metric]:
        """Yield each metric family once.

        The worker's processes write the application's counters, gauges, histograms and summaries to files, which
        ``_collectors`` read. The default registry has those metrics too, but only with the main process's values. It
        therefore comes last, and contributes only what the files lack: process metrics, ``Info``, ``Enum`` and custom
        collectors.
        """
        names: set[str] = set()
        registered = _list_collectors(self._registry) if self._can_list_collectors else [self._registry]
        for collector in (*self._collectors, *registered):
            # Skip a collector whose metrics were already read from the files. Collecting takes a lock that all metrics
            # share. If a handler forked at that moment, its child would block forever on its first metric.
            if type(collector) in STORED_IN_FILES and all(family.name in names for family in collector.describe()):
                continue
            try:
                for family in collector.collect():
                    if family.name not in names:
                        names.add(family.name)
                        yield from self._select_samples(family)
            except Exception as error:  # noqa: BLE001 - collectors are the application's code
                get_log().warning("could not collect some of the application's metrics", error=repr(error))

    def _select_samples(self, family: Metric) -> Iterator[Metric]:
        """Yield a copy of the family with the requested samples, unless the request excludes all of them."""
        names = self._sample_names
        selected = copy(family)
        # `names` is None if all samples are requested. A label with invalid Unicode is escaped, so that it cannot make
        # the response fail.
        selected.samples = [_make_encodable(each) for each in family.samples if names is None or each.name in names]
        if selected.samples or names is None:
            yield selected


def _list_collectors(registry: CollectorRegistry) -> list[Any]:
    """Return the collectors of a registry, which has no public way to list them, and one for its target metadata."""
    return [registry.restricted_registry(["target_info"]), *list(vars(registry)["_collector_to_names"])]


def _probe_collector_list() -> bool:
    registry = CollectorRegistry()
    return Info("probe", "A probe", registry=registry) in _list_collectors(registry)


COLLECTOR_LIST: Final = Capability(
    "read the application's Prometheus collectors separately",
    "A faulty collector hides the later ones, and a process that a task forks during a scrape can block on a metric.",
    _probe_collector_list,
)


def _make_encodable(sample: Sample) -> Sample:
    """Return a sample that cannot make the whole response fail. Raises TypeError or ValueError if it has no number.

    A label can contain a lone surrogate, for example from a file name that is not valid UTF-8.
    """
    # This raises if the value is not a number.
    float(sample.value)
    labels = {name: str(value).encode(errors="backslashreplace").decode() for name, value in sample.labels.items()}
    return sample._replace(labels=labels)


# ---- the files of the worker's processes -------------------------------------------------------------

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
