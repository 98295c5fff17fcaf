"""What all verbs stand on: the core, the clock, ids, and the time a request may take."""

from __future__ import annotations

from copy import copy
from typing import Self

from tq.client.core import ClientCore, RequestFactory
from tq.client.effects import Operation, R, SendRequest, expect_reply
from tq.client.ids import IdGenerator, KeyedIdGenerator
from tq.client.validation import check_integer, check_text, to_ms
from tq.system import Clock, Random


class BaseOperations:
    """Collaborators are shared with the shell."""

    caller_name = "unknown"
    """Who asks, where no ``by`` is given. For people: it proves nothing."""

    def __init__(self, core: ClientCore, clock: Clock, random: Random, timeout_ms: int) -> None:
        """timeout_ms: of a request that names none."""
        self.core = core
        self.clock = clock
        self.random = random
        self.timeout_ms = timeout_ms
        self.ids: IdGenerator | KeyedIdGenerator = IdGenerator(clock, random)

    def once(self, key: str) -> Self:
        """The same, whose ids are made of ``key``."""
        found = copy(self)
        found.ids = KeyedIdGenerator(check_text("key", key))
        return found

    def deadline_ms(self, timeout: float | None) -> int:
        """Of a request that begins now. timeout: seconds, None: the client's. What is
        left of a time may be less than nothing."""
        wait_ms = self.timeout_ms if timeout is None else max(0, to_ms("timeout", timeout))
        return self.clock.monotonic_ms() + wait_ms

    def request(self, make: RequestFactory, kind: type[R], timeout: float | None) -> Operation[R]:
        reply = yield SendRequest(make, self.deadline_ms(timeout))
        return expect_reply(reply, kind)

    def new_id(self) -> bytes:
        return self.ids.take(1)[0].to_bytes(16, "big")

    def read_index(self, min_index: int = 0) -> int:
        """The index a read must have reached: what was asked for, and whatever this client saw."""
        return max(check_integer("min_index", min_index), self.core.last_index)
