"""Custom codecs for tests."""

import os
import zlib

from tq import JsonCodec


class Zipped:
    """A codec that gives equal bytes for equal values."""

    json = JsonCodec()

    def encode(self, value, hint):
        content_type, data = self.json.encode(value, hint)
        return f"{content_type}+zlib", zlib.compress(data)

    def decode(self, data, content_type, hint):
        return self.json.decode(zlib.decompress(data), content_type.removesuffix("+zlib"), hint)


class Randomized:
    """A codec with a nonce, like a cipher. It raises ``error`` in ``failures`` calls from ``first_failure`` on."""

    json = JsonCodec()

    def __init__(self, *, encrypts=False):
        self.encrypts = encrypts
        self.calls = self.failures = self.first_failure = 0
        self.error = OSError

    def encode(self, value, hint):
        self._count_call()
        content_type, data = self.json.encode(value, hint)
        return f"{content_type}+nonce", os.urandom(12) + data[::-1]

    def decode(self, data, content_type, hint):
        self._count_call()
        if content_type.endswith("+nonce"):
            data = data[12:][::-1]
        return self.json.decode(data, content_type.removesuffix("+nonce"), hint)

    def _count_call(self):
        self.calls += 1
        if self.first_failure <= self.calls < self.first_failure + self.failures:
            raise self.error("the key store is unavailable")
