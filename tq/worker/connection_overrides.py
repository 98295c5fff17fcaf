"""Applies a worker's connection options to its app, so that handlers submit to the cluster that the worker serves.

A child process imports the app again. It receives the options in its environment, because they can contain an API key
and other users can read a process's arguments.
"""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import attrs

VARIABLE: Final = "TQ_WORKER_CONNECTION"


@attrs.frozen
class ConnectionOverrides:
    """The options that replace those of an app.

    Attributes:
        brokers: The broker addresses in command-line format, or None to keep the app's.
        access: The authentication and TLS arguments of ``ConnectionOptions`` that the user specified.
    """

    brokers: str | None = attrs.field(default=None, repr=False)
    access: Mapping[str, Any] = attrs.field(factory=dict, repr=False)

    def apply(self, app: Any) -> None:
        """Set the options of the clients that ``app`` creates from now on."""
        if self.brokers is not None:
            app.brokers = self.brokers
        getattr(app, "access", {}).update(self.access)

    def to_environ(self) -> dict[str, str]:
        """Return the environment variables for ``apply_inherited`` in a child process."""
        # The type of ``api_key`` distinguishes a key from the path of a key file.
        paths = {name: os.path.abspath(value) for name, value in self.access.items() if isinstance(value, os.PathLike)}
        values = {name: value for name, value in self.access.items() if name not in paths}
        return {VARIABLE: json.dumps([self.brokers, values, paths])}


NO_OVERRIDES: Final = ConnectionOverrides()


def apply_inherited(app: Any) -> None:
    """Apply the overrides that this child process received from its worker. ``app`` is None for bare handlers."""
    encoded = os.environ.pop(VARIABLE, None)
    if encoded is None or app is None:
        return
    brokers, access, paths = json.loads(encoded)
    access |= {name: Path(path) for name, path in paths.items()}
    is_redirected = brokers is not None and app.brokers not in (None, brokers)
    if not is_redirected and getattr(app, "access", {}).get("api_key") is not None:
        # Existing programs rely on the app's key here, because the worker's key may lack the permission to submit.
        access.pop("api_key", None)
    ConnectionOverrides(brokers, access).apply(app)
