"""Finds finished tasks by reading their states, for API keys that may not subscribe to events."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from tq.app.effects import Effects, client_call
from tq.app.interfaces import AppInterface
from tq.client.sync_client import Client
from tq.errors import BrokerUnavailable, NotFound, WaitTimeout
from tq.model.enums import FINAL_STATE_NAMES

INTERVAL_S_MIN: Final = 0.02
INTERVAL_S_MAX: Final = 1.0


class StatePoller:
    """Polls a set of tasks, less often the longer none of them finishes."""

    def __init__(self, app: AppInterface) -> None:
        self._app = app
        self._interval_s = INTERVAL_S_MIN

    def poll(self, ids: list[str], wait_s_max: float | None) -> Effects[list[str]]:
        """Wait for up to one interval, and return those of ``ids`` that have finished, in the order of finishing."""
        # Unlike a sleep, this wait ends as soon as the first task finishes, and follows a test's virtual clock.
        # It is too short for a reconnection, so only the next request, with the usual timeout, reports an outage.
        with suppress(WaitTimeout, NotFound, BrokerUnavailable):
            yield client_call(self._app, Client.wait, ids[0], min(self._interval_s, wait_s_max or INTERVAL_S_MAX))
        finished = select_finished(ids, (yield from client_call(self._app, Client.states, ids)))
        self._interval_s = INTERVAL_S_MIN if finished else min(2 * self._interval_s, INTERVAL_S_MAX)
        ended_at = dict.fromkeys(finished, 0.0)
        if len(finished) > 1:
            for id in finished:
                with suppress(NotFound):
                    ended_at[id] = (yield from client_call(self._app, Client.get, id, parts=0)).ended_at or 0
        return sorted(finished, key=ended_at.__getitem__)


def select_finished(ids: list[str], states: list[str | None]) -> list[str]:
    """Return the IDs whose state is final, or None because the task was purged."""
    return [id for id, state in zip(ids, states, strict=True) if state is None or state in FINAL_STATE_NAMES]
