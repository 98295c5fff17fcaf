"""Uses plain RabbitMQ messages as tasks. ``python -m tests.tools.peers.on_rabbitmq`` is the worker."""

import argparse
import json
import os
from typing import Any

import pika

from tests.tools.peers import mark

QUEUE = "peers"
NACKS_MAX = 10_000


def _channel() -> Any:
    channel = pika.BlockingConnection(pika.URLParameters(os.environ["PEERS_BROKER"])).channel()
    channel.queue_declare(QUEUE, durable=True, arguments={"x-queue-type": "quorum"})
    return channel


_publishing: list[Any] = []


def submit(document: mark.Document) -> None:
    """Publish a message, and return when a quorum has synced it."""
    if not _publishing:
        _publishing.append(_channel())
        _publishing[0].confirm_delivery()
        for _ in range(NACKS_MAX):  # A new queue rejects messages until it has a leader.
            try:
                _publish(document)
                return
            except pika.exceptions.NackError:
                pass
    _publish(document)


def _publish(document: mark.Document) -> None:
    _publishing[0].basic_publish("", QUEUE, json.dumps(document).encode(), mandatory=True)


def _run(channel: Any, method: Any, _properties: Any, body: bytes) -> None:
    mark.run_task(json.loads(body))
    channel.basic_ack(method.delivery_tag)


def _consume_in_batches(channel: Any) -> None:
    """Acknowledge all the messages of each read from the socket with one frame."""
    tags: list[int] = []

    def run(_channel: Any, method: Any, _properties: Any, body: bytes) -> None:
        mark.run_task(json.loads(body))
        tags.append(method.delivery_tag)

    channel.basic_consume(QUEUE, run)
    while True:
        channel.connection.process_data_events(time_limit=None)
        if tags:
            channel.basic_ack(tags[-1], multiple=True)
            tags.clear()


def _work() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--prefetch", type=int, default=500)
    parser.add_argument("--batch-acks", action="store_true")
    options = parser.parse_args()
    channel = _channel()
    channel.basic_qos(prefetch_count=options.prefetch)
    if options.batch_acks:
        _consume_in_batches(channel)
    else:
        channel.basic_consume(QUEUE, _run)
        channel.start_consuming()


if __name__ == "__main__":
    _work()
