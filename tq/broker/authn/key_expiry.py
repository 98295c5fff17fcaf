"""What people should know of keys before it hurts: those in use that end soon, and clients that come without one."""

from __future__ import annotations

from typing import Final

from tq import limits
from tq.broker.authn.authentication import Authenticator
from tq.broker.core.context import NodeContext
from tq.broker.replica.replica import Replica
from tq.statemachine.access.keyring import ApiKey

CHECK_INTERVAL_MS: Final = 60_000
NAMES_SHOWN: Final = 5
EXPIRY_WARNING_PREFIX: Final = "keys in use expire within 14 days: "
"""So the warning begins that names keys of others."""


class KeyExpiryMonitor:
    def __init__(self, context: NodeContext, replica: Replica, authentication: Authenticator) -> None:
        self._is_open_to_network = context.config.allows_remote_anonymous
        self._authenticator = authentication
        self._replica = replica
        self._clock = context.clock
        self._log = context.log
        self._next_check_ms = context.clock.monotonic_ms()
        self._logged_warnings: tuple[str, ...] = ()

    def run_once(self) -> None:
        """Say what is new to say, and let the file of the first key count."""
        now_ms = self._clock.monotonic_ms()
        if now_ms < self._next_check_ms:
            return
        self._next_check_ms = now_ms + CHECK_INTERVAL_MS
        self._authenticator.recheck_admin_keys()
        self._authenticator.close_expired_logins()
        warnings = tuple(self.warnings())
        for warning in warnings:
            if warning not in self._logged_warnings:
                self._log.warning("API key settings need attention", reason=warning)
        self._logged_warnings = warnings

    def expiring_keys(self) -> list[ApiKey]:
        """Keys that somebody has shown to this node, and that end within KEY_ENDS_SOON_MS."""
        keys, soon_ms = (
            self._replica.applier.machine.keyring.keys,
            self._replica.log_time.now_ms() + limits.KEY_EXPIRY_WARNING_MS,
        )
        used = [keys[id] for id in self._authenticator.last_used() if id in keys]
        return [
            key for key in used if key.ended_ms is None and key.expires_ms is not None and key.expires_ms <= soon_ms
        ]

    def warnings(self) -> list[str]:
        """In words, for status and log."""
        found = []
        if self._is_open_to_network:
            found.append(
                "auth.required is false, so every machine that can reach this broker has full access without an API key"
            )
        ending = sorted([key.name for key in self.expiring_keys()])
        if ending:
            names = ", ".join(ending[:NAMES_SHOWN]) + (", ..." if len(ending) > NAMES_SHOWN else "")
            found.append(
                f"{EXPIRY_WARNING_PREFIX}{names}. Replace these API keys before then, or their clients will be rejected"
            )
        return found

    def statistics(self) -> dict[str, int]:
        authentication = self._authenticator
        return {
            "required": int(authentication.is_required),
            "without": authentication.keyless_client_count,
            "ending": len(self.expiring_keys()),
        }
