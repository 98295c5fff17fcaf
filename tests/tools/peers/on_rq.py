from __future__ import annotations

import os

from redis import Redis
from rq import Queue

from tests.tools.peers import mark

queue = Queue("default", connection=Redis.from_url(os.environ["PEERS_BROKER"]))


def submit() -> None:
    queue.enqueue(mark.ran, result_ttl=0)
