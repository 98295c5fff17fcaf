"""Makes ``tq://`` and ``tqs://`` known to kombu, the library that speaks with brokers for Celery.

Kombu has a fixed table of transports. It refuses an import path in a URL, because a URL may come from strangers, and
asks installed packages for serializers only, whenever it is loaded. So ours is entered there as one of those: a
serializer without functions, with a name that nobody asks for. To load it adds two lines to the table of transports;
the transport itself is loaded when somebody connects.

Rejected: an import in the user's code (it is forgotten in one of many processes), a
``.pth`` file (it runs in every Python program).
"""

from __future__ import annotations

from typing import Final

from kombu.transport import TRANSPORT_ALIASES

for _scheme in ("tq", "tqs"):
    TRANSPORT_ALIASES[_scheme] = "tq.contrib.celery_transport.transport:Transport"

NO_SERIALIZER: Final = (None, None, "application/x-tq-none")
"""What kombu registers: how to encode, to decode, and a content type."""
