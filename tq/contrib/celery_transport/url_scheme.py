"""Registers the ``tq://`` and ``tqs://`` schemes with kombu, Celery's messaging library.

kombu has a fixed table of transports. It rejects import paths in URLs, because a URL may be untrusted, and the only
entry points that it loads are serializers. This module is therefore registered as a serializer that has no functions
and an unused name. Importing it adds the two schemes to the table. The transport itself is imported at the first
connection, or before a fork.

Two alternatives were rejected. An import in the user's code is easily forgotten in one of many processes, and a
``.pth`` file would run in every Python program.
"""

import importlib
import sys
from typing import Final

from kombu.transport import TRANSPORT_ALIASES

from tq import portability

# Imports the transport before a process with a `tq://` app forks.
#
# Airflow publishes each batch from new child processes, within a short timeout. Each of them would otherwise repeat the
# import, which takes several times as long as the publish. No Celery hook can import it when an app is created.
SCHEMES: Final = ("tq", "tqs")
TRANSPORT_MODULE: Final = "tq.contrib.celery_transport.transport"


def preload_transport() -> None:
    # The children of a server with green threads apply their patches after the fork, and tq must be imported later.
    is_skipped = any(name in sys.modules for name in (TRANSPORT_MODULE, "gevent", "eventlet"))
    if not is_skipped and _find_broker_url().partition("://")[0] in SCHEMES:
        importlib.import_module(TRANSPORT_MODULE)


def _find_broker_url() -> str:
    """Return the current Celery app's first broker URL, or an empty string if it has not loaded its settings yet."""
    if not hasattr(sys.modules.get("celery.app"), "Celery"):
        return ""
    app = sys.modules["celery"].current_app
    try:
        urls = app.conf.broker_write_url if app.configured else None
    except RuntimeError:  # C_STRICT_APP forbids the use of the current app.
        return ""
    return urls if isinstance(urls, str) else next(iter(urls or ()), "")


for _scheme in SCHEMES:
    TRANSPORT_ALIASES[_scheme] = f"{TRANSPORT_MODULE}:Transport"
portability.call_before_fork(preload_transport)

NO_SERIALIZER: Final = (None, None, "application/x-tq-none")
"""The encoder, decoder and content type that kombu registers."""
