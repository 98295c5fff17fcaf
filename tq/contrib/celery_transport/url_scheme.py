"""Registers the ``tq://`` and ``tqs://`` schemes with kombu, Celery's messaging library.

kombu has a fixed table of transports. It rejects import paths in URLs, because a URL may be untrusted, and the only
entry points that it loads are serializers. This module is therefore registered as a serializer that has no functions
and an unused name. Importing it adds the two schemes to the table. The transport itself is imported at the first
connection, or before a fork.

Two alternatives were rejected. An import in the user's code is easily forgotten in one of many processes, and a
``.pth`` file would run in every Python program.
"""

from typing import Final

from kombu.transport import TRANSPORT_ALIASES

from tq import portability
from tq.contrib.celery_transport.preload import SCHEMES, TRANSPORT_MODULE, preload_transport

for _scheme in SCHEMES:
    TRANSPORT_ALIASES[_scheme] = f"{TRANSPORT_MODULE}:Transport"
portability.call_before_fork(preload_transport)

NO_SERIALIZER: Final = (None, None, "application/x-tq-none")
"""The encoder, decoder and content type that kombu registers."""
