"""Outbox relays that kill themselves with SIGKILL at a chosen step.

Run ``python -m tests.integration.cluster.outbox.crashing_relay DATABASE BROKERS``. Each number on standard input
starts a relay that is killed at that step, and the relay's exit code is printed. Each database query, broker request
and broker response is a step. A relay that needs fewer steps exits normally.
"""

import os
import signal
import sys
from contextlib import AbstractContextManager
from typing import Any

from tq import Client, ClientMiddleware
from tq.contrib.outbox import Relay
from tq.contrib.outbox.tables import Database, open_database


class KillCountdown:
    def __init__(self, steps: int) -> None:
        self._remaining = steps

    def step(self) -> None:
        self._remaining -= 1
        if self._remaining == 0:
            os.kill(os.getpid(), signal.SIGKILL)


class CrashingDatabase(Database):
    def __init__(self, database: Database, countdown: KillCountdown) -> None:
        self.errors = database.errors
        self._database = database
        self._countdown = countdown

    @property
    def vendor(self) -> str:
        return self._database.vendor

    @property
    def label(self) -> str:
        return self._database.label

    def run(self, sql: str, *values: Any) -> list[Any]:
        self._countdown.step()
        return self._database.run(sql, *values)

    def transaction(self) -> AbstractContextManager[None]:
        return self._database.transaction()

    def close(self) -> None:
        self._database.close()


class CrashingRequests(ClientMiddleware):
    def __init__(self, countdown: KillCountdown) -> None:
        self._countdown = countdown

    def around(self, verb: str, steps: Any) -> Any:
        self._countdown.step()
        result = yield from steps
        self._countdown.step()
        return result


def relay(url: str, brokers: str, steps: int) -> None:
    countdown = KillCountdown(steps)
    with Client(brokers, middleware=[CrashingRequests(countdown)]) as client:
        Relay(CrashingDatabase(open_database(url), countdown), client).send()


def main(url: str, brokers: str) -> None:
    for line in sys.stdin:
        pid = os.fork()  # Forking avoids repeating the imports.
        if pid == 0:
            relay(url, brokers, int(line))
            return
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
