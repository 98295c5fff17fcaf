"""An Absurd client has only one connection, so each concurrent function uses its own client."""

import os
import threading
from typing import Any

from absurd_sdk import Absurd

from tests.tools.peers import mark

_thread_state = threading.local()


def _client() -> Absurd:
    if not hasattr(_thread_state, "client"):
        _thread_state.client = Absurd(os.environ["PEERS_BROKER"])
        _thread_state.client.register_task("steps")(steps)
    return _thread_state.client


def steps(count: Any, context: Any) -> None:
    for _ in range(count):
        context.step("ran", mark.ran)


def start(count: int) -> None:
    _client().spawn("steps", count)


def work() -> None:
    _client().start_worker(poll_interval=1)


if __name__ == "__main__":
    for _ in range(mark.read_worker_size()):
        threading.Thread(target=work).start()
