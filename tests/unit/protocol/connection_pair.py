"""Both sides of a connection, joined in memory."""

from tq.protocol import messages as m
from tq.protocol.connection import (
    BrokerConnection,
    ClientConnection,
    ConnectionClosed,
    NeedData,
    RejectedRequest,
    State,
)

ID = bytes(16)
HELLO = m.Hello(0, 1, 1, "test")
HELLO_REPLY = m.HelloReply(0, 1, [], {}, 1, ID, "n1", None, "tq", 1)

Event = m.Message | RejectedRequest | NeedData | ConnectionClosed


class Pair:
    """A client and a broker connection that are joined in memory."""

    def __init__(self, greeted: bool = True) -> None:
        self.client = ClientConnection()
        self.broker = BrokerConnection()
        if greeted:
            assert self.send_to_broker(HELLO) == HELLO
            assert self.send_to_client(HELLO_REPLY) == HELLO_REPLY

    def send_to_broker(self, message: m.Message) -> Event:
        self.broker.receive_data(self.client.send(message))
        return self.broker.next_event()

    def send_to_client(self, message: m.Message) -> Event:
        self.client.receive_data(self.broker.send(message))
        return self.client.next_event()

    @property
    def states(self) -> tuple[State, State]:
        return self.client.state, self.broker.state
