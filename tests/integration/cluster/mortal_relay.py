"""Relays that die by SIGKILL at a chosen step: ``python -m tests.integration.cluster.mortal_relay DATABASE BROKERS``.
For each number on standard input one begins, and what it ended with is printed.

A step is a question to its database, or one to the brokers and its answer. It ends by itself if it has less to do."""

from __future__ import annotations

import os
import signal
import sys
from contextlib import AbstractContextManager
from typing import Any

from tq import Client, ClientMiddleware
from tq.contrib.outbox import Relay
from tq.contrib.outbox.tables import Database, open_database


class Life:
    def __init__(self, steps: int) -> None:
        self._left = steps

    def step(self) -> None:
        self._left -= 1
        if self._left == 0:
            os.kill(os.getpid(), signal.SIGKILL)


class MortalDatabase(Database):
    def __init__(self, database: Database, life: Life) -> None:
        self.errors = database.errors
        self._database = database
        self._life = life

    def run(self, sql: str, *values: Any) -> list[Any]:
        self._life.step()
        return self._database.run(sql, *values)

    def transaction(self) -> AbstractContextManager[None]:
        return self._database.transaction()

    def close(self) -> None:
        self._database.close()


class MortalRequests(ClientMiddleware):
    def __init__(self, life: Life) -> None:
        self._life = life

    def around(self, verb: str, steps: Any) -> Any:
        self._life.step()
        result = yield from steps
        self._life.step()
        return result


def relay(url: str, brokers: str, steps: int) -> None:
    life = Life(steps)
    with Client(brokers, middleware=[MortalRequests(life)]) as client:
        Relay(MortalDatabase(open_database(url), life), client).send()


def main(url: str, brokers: str) -> None:
    for line in sys.stdin:
        pid = os.fork()  # it has all that it needs to import
        if pid == 0:
            relay(url, brokers, int(line))
            return
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
