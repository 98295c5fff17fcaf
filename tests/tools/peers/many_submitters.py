"""Connects 64 submitters to tq or to RabbitMQ. Each has its own connection, and waits for every confirmation.

A Python client library would limit the rate before either broker does. Both systems therefore get the same kind of
client: one thread that sends prepared frames, in the same loop, and checks every response.
"""

import json
import socket
import struct
import time
from typing import Any, NamedTuple
from uuid import uuid4

import pika
from pika import frame, spec

from tests.tools.peers import mark, on_rabbitmq, on_tq
from tq.bench.submitters import CONNECTIONS, RECEIVE_BYTES, Caller, Requests, TaskCaller
from tq.devserver.processes import READY_SECONDS_MAX
from tq.model import task_spec
from tq.net.options import ConnectionOptions

CHANNEL = 1
ACK = struct.Struct(">BHIIQ?B")  # The frame's type, channel and size, the method, its tag and flag, and the end marker.


class Message(NamedTuple):
    """An AMQP message to publish copies of. Each copy has a new UUID in place of ``task_id``, unless that is empty."""

    queue: str
    properties: Any
    body: bytes
    task_id: str = ""


PLAIN_MESSAGE = Message(on_rabbitmq.QUEUE, spec.BasicProperties(), json.dumps(mark.DOCUMENT).encode())


def connect_to_tq(addresses: str) -> list[Caller]:
    call = on_tq.ran.spec(mark.DOCUMENT)
    requests = Requests(task_spec.Spec(b"", call.type, call.payload, content_type=call.content_type))
    return [TaskCaller(ConnectionOptions(addresses), requests) for _ in range(CONNECTIONS)]


def connect_to_rabbitmq(url: str, message: Message = PLAIN_MESSAGE) -> list[Caller]:
    """Connect the publishers. The quorum queue must exist."""
    return [Publisher(pika.URLParameters(url), message) for _ in range(CONNECTIONS)]


class Publisher:
    """An AMQP connection with publisher confirms and one unconfirmed message at a time."""

    def __init__(self, parameters: Any, message: Message) -> None:
        self.socket = socket.create_connection((parameters.host, parameters.port), READY_SECONDS_MAX)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._received = b""
        self._published = 0
        self._sent_s = 0.0
        self._open(parameters)
        self.socket.setblocking(False)
        self._task_id = message.task_id.encode()
        parts = (
            frame.Method(CHANNEL, spec.Basic.Publish(routing_key=message.queue)),
            frame.Header(CHANNEL, len(message.body), message.properties),
            frame.Body(CHANNEL, message.body),
        )
        self._message = b"".join(part.marshal() for part in parts)

    def submit(self) -> None:
        self._published += 1
        self._sent_s = time.monotonic()
        has_id = bool(self._task_id)
        self.socket.sendall(self._message.replace(self._task_id, str(uuid4()).encode()) if has_id else self._message)

    def receive(self) -> float | None:
        self._read()
        if len(self._received) < ACK.size:
            return None
        _type, _channel, _size, method, tag, _multiple, _end = ACK.unpack_from(self._received)
        if (method, tag) != (spec.Basic.Ack.INDEX, self._published):
            raise ConnectionError(f"RabbitMQ did not confirm message {self._published}: {self._received!r}")
        self._received = self._received[ACK.size :]
        return self._sent_s

    def _open(self, parameters: Any) -> None:
        self.socket.sendall(frame.ProtocolHeader().marshal())
        self._expect(spec.Connection.Start)
        user = parameters.credentials
        self._send(0, spec.Connection.StartOk({}, response=f"\0{user.username}\0{user.password}"))
        limits = self._expect(spec.Connection.Tune)
        self._send(0, spec.Connection.TuneOk(limits.channel_max, limits.frame_max, heartbeat=0))
        self._send(0, spec.Connection.Open(parameters.virtual_host))
        self._expect(spec.Connection.OpenOk)
        self._send(CHANNEL, spec.Channel.Open())
        self._expect(spec.Channel.OpenOk)
        self._send(CHANNEL, spec.Confirm.Select())
        self._expect(spec.Confirm.SelectOk)

    def _send(self, channel: int, method: Any) -> None:
        self.socket.sendall(frame.Method(channel, method).marshal())

    def _expect(self, method_class: type) -> Any:
        while True:
            size, response = frame.decode_frame(self._received)
            if response is not None:
                break
            self._read()
        self._received = self._received[size:]
        if not isinstance(response.method, method_class):
            raise ConnectionError(f"RabbitMQ sent {response.method} instead of {method_class.__qualname__}")
        return response.method

    def _read(self) -> None:
        if not (data := self.socket.recv(RECEIVE_BYTES)):
            raise ConnectionError("RabbitMQ closed the connection")
        self._received += data
