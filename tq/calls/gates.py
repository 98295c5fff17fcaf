"""Finds the gate for an app's task that is encoded without a request, such as a compensation."""

from typing import Final

from tq.calls.interfaces import AppInterface
from tq.client.base import ClientBase
from tq.client.gate import Gate
from tq.system import RealClock

_WITHOUT_MIDDLEWARE: Final = Gate(None, RealClock())


def gate_of(app: AppInterface) -> Gate:
    """Return the gate of the app's client. No client is created for an app without middleware."""
    if not app.has_client_override and "middleware" not in app._client_options:
        return _WITHOUT_MIDDLEWARE
    client: object = app.client  # A replacement from `App.use` can be any object.
    return client._gate if isinstance(client, ClientBase) else _WITHOUT_MIDDLEWARE
