"""Assembling a scrape from collectors that may be faulty."""

from typing import Any

from prometheus_client import CollectorRegistry, Counter, Gauge, Info, generate_latest
from prometheus_client.core import GaugeMetricFamily

from tq.worker.metrics.scrape import COLLECTOR_LIST, Scrape


def read_samples(scrape: Any) -> list[str]:
    return [line for line in generate_latest(scrape).decode().splitlines() if not line.startswith("#")]


def test_faulty_collectors_do_not_hide_later_ones() -> None:
    class Raising:
        def collect(self) -> Any:
            raise RuntimeError

    class NotNumeric:
        def collect(self) -> Any:
            return [GaugeMetricFamily("size", "Size", "large")]  # type: ignore[arg-type]

    registry = CollectorRegistry(target_info={"region": "north"})
    registry.register(Raising())
    registry.register(NotNumeric())
    Info("shop", "Shop", registry=registry).info({"release": "7"})
    assert read_samples(Scrape([], registry)) == ['target_info{region="north"} 1.0', 'shop_info{release="7"} 1.0']


def test_lone_surrogate_in_a_label_is_escaped() -> None:
    registry = CollectorRegistry()
    Gauge("size", "Size", ["file"], registry=registry).labels("caf\udce9").set(3)
    assert read_samples(Scrape([], registry)) == [r'size{file="caf\\udce9"} 3.0']


def test_samples_are_filtered_by_name() -> None:
    files, registry = CollectorRegistry(), CollectorRegistry()
    Counter("orders", "Orders", registry=files).inc()
    Gauge("size", "Size", registry=registry)
    assert read_samples(Scrape([files], registry).restricted_registry(["orders_total"])) == ["orders_total 1.0"]


def test_values_that_the_files_report_are_not_read_again() -> None:
    """Reading them takes a lock that a concurrent fork would inherit."""
    files, registry = CollectorRegistry(), CollectorRegistry()
    reads: list[int] = []

    def record_read() -> float:
        reads.append(1)
        return 0

    Gauge("size", "Size", registry=files).set(3)
    Gauge("size", "Size", registry=registry).set_function(record_read)
    assert (read_samples(Scrape([files], registry)), reads) == (["size 3.0"], [])


def test_registry_is_read_as_a_whole_if_its_collectors_cannot_be_listed(monkeypatch) -> None:
    monkeypatch.setattr(COLLECTOR_LIST, "result", False)
    registry = CollectorRegistry()
    Gauge("size", "Size", registry=registry).set(3)
    opaque_registry = registry.restricted_registry(["size"])
    assert read_samples(Scrape([], opaque_registry)) == ["size 3.0"]
