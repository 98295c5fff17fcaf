"""Test support: a client core connected directly to a broker's protocol state.

The test decides what arrives and when.
"""

from collections.abc import Sequence
from typing import Any

from tq.client.core import ClientCore, Close, Connect, FindLeader, State, Wait
from tq.client.effects import AwaitReply, Pause, SendRequest, StartRequest
from tq.client.requests import Call
from tq.errors import TqError, to_wire
from tq.protocol import messages as m
from tq.protocol.addresses import AddressRotation, parse
from tq.protocol.connection import NEED_DATA, BrokerConnection, ConnectionClosed
from tq.sim.clock import VirtualClock
from tq.sim.random import SeededRandom

CLUSTER = b"C" * 16


class CoreRig:
    """Plays the driver and the broker for a ``ClientCore``.

    ``peer`` is the broker's end of the current connection, and ``tried`` lists the addresses of all connection
    attempts.
    """

    def __init__(self, brokers: str = "a:1", reach_ms: int | None = None) -> None:
        self.clock = VirtualClock()
        self.random = SeededRandom(7)
        self.core = ClientCore(AddressRotation(parse(brokers)), self.clock, self.random, "test", reach_ms)
        self.peer = BrokerConnection()
        self.tried: list[str] = []
        self.closes = 0

    # ---- The driver's side ---------------------------------------------------------------------------

    def step(self) -> Connect | FindLeader | Wait:
        """Perform any ``Close`` actions, and return the core's next action."""
        step = self.core.step()
        while isinstance(step, Close):
            self.closes += 1
            step = self.core.step()
        if isinstance(step, Connect):
            self.tried.append("{}:{}".format(*step.address))
        return step

    def connect(self, cluster_id: bytes = CLUSTER, features: Sequence[str] = ()) -> None:
        """Let the core connect, and complete the handshake."""
        step = self.step()
        assert isinstance(step, Connect), step
        self.peer = BrokerConnection()
        self.core.on_connected()
        (hello,) = self.read()
        assert isinstance(hello, m.Hello)
        self.reply(m.HelloReply(hello.rid, 1, list(features), {}, 1_000, cluster_id, "n1", None, "tq/test", 0))
        assert self.core.state is State.READY

    def refuse(self) -> None:
        assert isinstance(self.step(), Connect)
        self.core.on_connect_failed("Connection refused")

    def wait_ms(self) -> int | None:
        """Return how long the core wants to wait, or None for no limit."""
        step = self.step()
        assert isinstance(step, Wait), step
        return None if step.until_ms is None else step.until_ms - self.clock.monotonic_ms()

    # ---- The broker's side ---------------------------------------------------------------------------

    def read(self) -> list[Any]:
        """Return the messages that the client has written since the last call."""
        data = self.core.take_output()
        messages: list[Any] = []
        if data:
            self.peer.receive_data(data)
        while (event := self.peer.next_event()) is not NEED_DATA:
            assert not isinstance(event, ConnectionClosed)
            messages.append(event)
        return messages

    def reply(self, *messages: m.Message) -> None:
        self.core.on_data(b"".join(self.peer.send(message) for message in messages))

    def reply_error(self, rid: int | None, error: TqError) -> None:
        self.reply(m.ErrorReply(rid, to_wire(error)))

    # ---- Callers -------------------------------------------------------------------------------------

    def ping(self, deadline_ms: int | None = None) -> Call:
        """Start an arbitrary call. PING is the simplest, because it has no arguments."""
        return self.core.start(m.Ping, deadline_ms)


class ScriptedRunner:
    """Runs an operation, passing each of its requests to ``reply`` for a scripted response."""

    def __init__(self, operation: Any, reply: Any, clock: VirtualClock) -> None:
        self.requests: list[Any] = []
        self.pauses: list[int] = []
        self._operation = operation
        self._reply = reply
        self._clock = clock
        self._number = 0

    def run(self) -> Any:
        try:
            step = next(self._operation)
            while True:
                try:
                    step = self._operation.send(self._perform(step))
                except TqError as error:
                    if error is not self._error:
                        raise
                    step = self._operation.throw(error)
        except StopIteration as stop:
            return stop.value

    _error: TqError | None = None

    def _perform(self, step: Any) -> Any:
        match step:
            case SendRequest(make, deadline_ms):
                return self._respond(make, deadline_ms)
            case StartRequest(make, deadline_ms):
                return make, deadline_ms
            case AwaitReply((make, deadline_ms)):
                return self._respond(make, deadline_ms)
            case Pause(wait_ms):
                self.pauses.append(wait_ms)
                self._clock.advance_ms(wait_ms)
                return None
        raise AssertionError(step)

    def _respond(self, make: Any, deadline_ms: int | None) -> Any:
        self._number += 1
        request = make(self._number)
        self.requests.append(request)
        answer = self._reply(request)
        if isinstance(answer, TqError):
            self._error = answer
            raise answer
        return answer
