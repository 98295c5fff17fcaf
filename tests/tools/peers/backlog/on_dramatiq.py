import os

import dramatiq
from dramatiq.brokers.rabbitmq import RabbitmqBroker

from tests.tools.peers import mark


class QuorumBroker(RabbitmqBroker):
    """Dramatiq has no option for the type of its queues."""

    def _build_queue_arguments(self, queue_name: str) -> dict[str, str]:
        return super()._build_queue_arguments(queue_name) | {"x-queue-type": "quorum"}


dramatiq.set_broker(QuorumBroker(url=os.environ["PEERS_BROKER"], confirm_delivery=True))


@dramatiq.actor(queue_name="dramatiq")
def ran(document: mark.Document) -> None:
    mark.run_task(document)


submit = ran.send
