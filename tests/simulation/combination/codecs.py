"""Custom codecs. Each rejects the data of the others, so that using the wrong codec is an error."""

import os

from tests.simulation.combination.triggers import Triggers
from tq import JsonCodec


class KeyServiceError(Exception):
    """A temporary failure that is not an ``OSError``, like those of most HTTP clients."""


class Reversed:
    """Stores JSON backwards."""

    nonce_bytes = 0

    def __init__(self, triggers: Triggers) -> None:
        self._triggers = triggers
        self._json = JsonCodec()
        self._suffix = f"+{type(self).__name__.lower()}"

    def encode(self, value, hint):
        content_type, data = self._json.encode(value, hint)
        return content_type + self._suffix, os.urandom(self.nonce_bytes) + data[::-1]

    def decode(self, data, content_type, hint):
        if not content_type.endswith(self._suffix):
            raise ValueError(f"the codec {type(self).__name__} received {content_type!r}")
        return self._json.decode(data[self.nonce_bytes :][::-1], content_type.removesuffix(self._suffix), hint)


class OfTask(Reversed):
    pass


class OfChildren(Reversed):
    pass


class OfSecondApp(Reversed):
    pass


class WithNonce(Reversed):
    """Encodes equal values differently, as encryption does."""

    nonce_bytes = 8


class FailingOnce(Reversed):
    """Fails one call that concerns an operation's value, as if a key service were briefly unavailable."""

    def encode(self, value, hint):
        content_type, data = super().encode(value, hint)
        self._fail_if_due(data)
        return content_type, data

    def decode(self, data, content_type, hint):
        self._fail_if_due(data)
        return super().decode(data, content_type, hint)

    def _fail_if_due(self, data: bytes) -> None:
        if b'"amount"'[::-1] in data and self._triggers.is_due("codec call"):
            raise KeyServiceError
