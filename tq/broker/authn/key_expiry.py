"""What people should know of keys before it hurts: those in use that end soon, and clients that come without one."""

from __future__ import annotations

from typing import Final

from tq import limits
from tq.broker.authn.authentication import Authentication
from tq.broker.core.context import NodeContext
from tq.broker.replica.replica import Replica
from tq.statemachine.access.keyring import Key

LOOK_MS: Final = 60_000
NAMES_SHOWN: Final = 5
ENDING: Final = "keys in use expire within 14 days: "
"""So the warning begins that names keys of others."""


class KeyWatch:
    def __init__(self, context: NodeContext, replica: Replica, authentication: Authentication) -> None:
        self._is_open = context.config.is_open_to_strangers
        self._authentication = authentication
        self._replica = replica
        self._clock = context.clock
        self._log = context.log
        self._next_ms = context.clock.monotonic_ms()
        self._logged: tuple[str, ...] = ()

    def run_once(self) -> None:
        """Say what is new to say, and let the file of the first key count."""
        now_ms = self._clock.monotonic_ms()
        if now_ms < self._next_ms:
            return
        self._next_ms = now_ms + LOOK_MS
        self._authentication.look_at_file()
        self._authentication.look_at_logins()
        warnings = tuple(self.warnings())
        for warning in warnings:
            if warning not in self._logged:
                self._log.warning("API key settings need attention", reason=warning)
        self._logged = warnings

    def ending(self) -> list[Key]:
        """Keys that somebody has shown to this node, and that end within KEY_ENDS_SOON_MS."""
        keys, soon_ms = (
            self._replica.applier.machine.keyring.keys,
            self._replica.log_time.now_ms() + limits.KEY_ENDS_SOON_MS,
        )
        used = [keys[id] for id in self._authentication.used() if id in keys]
        return [
            key for key in used if key.ended_ms is None and key.expires_ms is not None and key.expires_ms <= soon_ms
        ]

    def warnings(self) -> list[str]:
        """In words, for status and log."""
        found = []
        if self._is_open:
            found.append(
                "auth.required is false, so every machine that can reach this broker has full access without an API key"
            )
        ending = sorted([key.name for key in self.ending()])
        if ending:
            names = ", ".join(ending[:NAMES_SHOWN]) + (", ..." if len(ending) > NAMES_SHOWN else "")
            found.append(f"{ENDING}{names}. Replace these API keys before then, or their clients will be rejected")
        return found

    def numbers(self) -> dict[str, int]:
        authentication = self._authentication
        return {
            "required": int(authentication.is_required),
            "without": authentication.without_key,
            "ending": len(self.ending()),
        }
