"""The HTTP route of a node's metrics. An embedded broker has no metrics listener, and does not import this module."""

from collections.abc import Generator

from tq.broker.broker import Broker
from tq.broker.server import health
from tq.broker.stats.prometheus import render_metrics
from tq.observability.metrics import Encoder


def metrics_routes(broker: Broker) -> health.Routes:
    def metrics(request: health.HttpRequest) -> Generator[None, None, health.HttpResponse]:
        encoder = Encoder(request.accept)
        # Rendering yields between chunks, so that other clients are served. ``request.visible`` has the queues that the
        # caller may see.
        body = yield from render_metrics(encoder, broker.statistics, broker.status, broker.leadership, request.visible)
        return 200, encoder.content_type, body

    return {"/metrics": metrics}
