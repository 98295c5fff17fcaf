"""The bare application, which runs a task within the request."""

from contextlib import nullcontext

from tests.tools.peers.embedded.work import work
from tests.tools.peers.mark import Document


def embed(slots: int) -> nullcontext[None]:
    return nullcontext()


def submit_tasks(count: int, document: Document) -> int:
    return [work.run() for _ in range(count)][-1]


def wait(result: int) -> int:
    return result
