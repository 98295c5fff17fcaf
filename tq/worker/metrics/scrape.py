"""Assembles one scrape from the worker's own metrics, its processes' files and the application's default registry."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from copy import copy
from typing import Any, Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, Info, Metric, Summary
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
