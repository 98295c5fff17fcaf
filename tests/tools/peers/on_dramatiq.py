import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from tests.tools.peers import mark

dramatiq.set_broker(RedisBroker(url=os.environ["PEERS_BROKER"]))


@dramatiq.actor
def ran(document: mark.Document) -> None:
    mark.run_task(document)


submit = ran.send
