import os

from redis import Redis
from rq import Queue

from tests.tools.peers import mark

queue = Queue("default", connection=Redis.from_url(os.environ["PEERS_BROKER"]))


def submit(document: mark.Document) -> None:
    queue.enqueue(mark.run_task, document, result_ttl=0)
