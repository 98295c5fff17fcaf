"""The Prometheus metrics of a worker that runs an outbox relay. Metric names are public."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client import Metric
from prometheus_client.core import GaugeMetricFamily

from tq.worker.outbox_relay import OutboxRelay


class OutboxMetrics:
    """A Prometheus collector for the relay's latest measurement of its outbox."""

    def __init__(self, relay: OutboxRelay) -> None:
        self._relay = relay

    def collect(self) -> Iterator[Metric]:
        reading = self._relay.reading
        yield GaugeMetricFamily("tq_outbox_readable", "1 if this worker can read the outbox", reading is not None)
        if reading is not None:
            yield GaugeMetricFamily("tq_outbox_waiting_rows", "Rows that wait to be sent", reading.waiting)
            yield GaugeMetricFamily("tq_outbox_oldest_row_seconds", "Age of the oldest waiting row", reading.oldest_s)
            yield GaugeMetricFamily("tq_outbox_rejected_rows", "Rows that the brokers rejected", reading.rejected)
