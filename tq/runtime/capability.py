"""Probes whether a private part of a library still behaves as tq expects. Tests cover those of Python itself."""

import threading
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

PROBE_TIMEOUT_S: Final = 30  # A probe takes milliseconds, unless a changed library makes it hang.

Warn = Callable[["Capability", str], None]
"""A function that reports a missing capability, with the reason why its probe failed."""


def warn_user(capability: Capability, reason: str) -> None:
    """Report a missing capability as a ``RuntimeWarning``."""
    message = f"tq cannot {capability.purpose} with this version of Python or its libraries ({reason})."
    warnings.warn(f"{message} {capability.fallback}", RuntimeWarning, stacklevel=2)


@dataclass(eq=False)
class Capability:
    """Something that tq can do only through a private interface.

    Attributes:
        purpose: What the capability does, as the end of the sentence "tq cannot ...".
        fallback: What happens without the capability, as a sentence for the user.
        probe: Uses the private interface, and returns whether it had the expected effect. It may raise any exception.
            It runs in a new thread, so it can start an event loop. It must not ask for its own capability.
        library: An optional module that the probe needs. Unless the app has imported it, the probe waits for the
            capability's first use, which saves the import.
        result: Whether the probe passed, or None if it has not run yet.
    """

    purpose: str
    fallback: str
    probe: Callable[[], bool]
    library: str | None = None
    result: bool | None = None

    def is_available(self, warn: Warn = warn_user) -> bool:
        """Return whether the capability works. The first call runs the probe, and calls ``warn`` if it fails."""
        # There is no lock, because an interrupted thread could leave it locked. Probing twice is harmless.
        if self.result is None:
            reason = self._find_fault()
            self.result = reason is None
            if reason is not None:
                warn(self, reason)
        return self.result

    def _find_fault(self) -> str | None:
        """Run the probe, and return why it failed, or None if it passed."""
        faults: list[str | None] = []

        def run() -> None:
            try:
                faults.append(None if self.probe() else "the probe had an unexpected result")
            except BaseException as error:  # noqa: BLE001  # A changed library can raise anything.
                faults.append(f"{type(error).__name__}: {error}")

        thread = threading.Thread(target=run, name="tq-probe", daemon=True)
        thread.start()
        thread.join(PROBE_TIMEOUT_S)
        return faults[0] if faults else f"the probe did not finish within {PROBE_TIMEOUT_S} seconds"
