"""Completes the orders' promises. Each value is unique, so that the checker can identify the accepted one."""

import json
from collections.abc import Callable

from tests.tools.torture.ledger import Ledger
from tests.tools.torture.work import ANSWERS
from tq import Client
from tq.errors import Conflict, InvalidState, TqError

JSON = "application/json"


class Answers:
    """Completes promises and records each attempt. ``by`` names the writer and is unique within the run."""

    def __init__(self, ledger: Ledger, by: str) -> None:
        self._ledger = ledger
        self._by = by
        self._number = 0

    def open(self, client: Client, count: int) -> list[str]:
        """Return the IDs of open promises, newest first. Raises ``TqError``."""
        return [task.id for task in client.list(queue=ANSWERS, state="waiting", limit=count).tasks]

    def give(self, client: Client, promise: str, complete: Callable[[str], object] | None = None) -> None:
        """Complete a promise, through ``complete`` if given and otherwise by ID.

        Every third promise gets a second value, which must not take effect.
        """
        self._complete(client, promise, complete)
        if self._number % 3 == 0:
            self._complete(client, promise, complete)

    def _complete(self, client: Client, promise: str, complete: Callable[[str], object] | None) -> None:
        self._number += 1
        text = f"{self._by}/{self._number}"
        self._ledger.write("answering", promise=promise, text=text)
        try:
            if complete is None:
                client.complete(promise, json.dumps(text).encode(), content_type=JSON)
            else:
                complete(text)
        except Conflict, InvalidState:
            self._ledger.write("refused", promise=promise, text=text)
        except TqError:
            pass  # The outcome is unknown.
        else:
            self._ledger.write("answered", promise=promise, text=text)
