"""Answers to what orders ask: each has a text of its own, so that the one that counted can be told from others."""

from __future__ import annotations

import json
from collections.abc import Callable

from tests.tools.torture.ledger import Ledger
from tests.tools.torture.work import ANSWERS
from tq import Client
from tq.errors import Conflict, InvalidState, TqError

JSON = "application/json"


class Answers:
    """by: who gives them, unique over the whole run."""

    def __init__(self, ledger: Ledger, by: str) -> None:
        self._ledger = ledger
        self._by = by
        self._number = 0

    def open(self, client: Client, count: int) -> list[str]:
        """Ids of questions that wait for an answer, the newest first. Raises TqError."""
        return [task.id for task in client.list(queue=ANSWERS, state="waiting", limit=count).tasks]

    def give(self, client: Client, promise: str, complete: Callable[[str], object] | None = None) -> None:
        """Each third promise gets a second answer, which must not count. complete: how, with the text; by its id unless
        given."""
        self._say(client, promise, complete)
        if self._number % 3 == 0:
            self._say(client, promise, complete)

    def _say(self, client: Client, promise: str, complete: Callable[[str], object] | None) -> None:
        self._number += 1
        text = f"{self._by}/{self._number}"
        self._ledger.write("answering", promise=promise, text=text)
        try:
            if complete is None:
                client.complete(promise, json.dumps(text).encode(), content_type=JSON)
            else:
                complete(text)
        except (Conflict, InvalidState):
            self._ledger.write("refused", promise=promise, text=text)
        except TqError:
            pass  # whether it counts is unknown
        else:
            self._ledger.write("answered", promise=promise, text=text)
