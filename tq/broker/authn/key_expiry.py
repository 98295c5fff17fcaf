"""Warnings about API keys: keys in use that expire soon, and brokers that accept clients without a key."""

from typing import Final

from tq import limits
from tq.broker.authn.authentication import Authenticator
from tq.broker.core.context import NodeContext
from tq.broker.replica.replica import Replica
from tq.model.status import WarningLevel
from tq.statemachine.access.keyring import ApiKey

CHECK_INTERVAL_MS: Final = 60_000
NAMES_SHOWN: Final = 5


class KeyExpiryMonitor:
    """Periodically logs key warnings and closes connections whose login or admin key has become invalid."""

    def __init__(self, context: NodeContext, replica: Replica, authenticator: Authenticator) -> None:
        self._is_open_to_network = context.config.allows_remote_anonymous
        self._authenticator = authenticator
        self._replica = replica
        self._clock = context.clock
        self._log = context.log
        self._next_check_ms = context.clock.monotonic_ms()
        self._logged_warnings: tuple[str, ...] = ()

    def run_once(self) -> None:
        """Once per ``CHECK_INTERVAL_MS``, recheck admin keys and logins, and log any new warnings."""
        now_ms = self._clock.monotonic_ms()
        if now_ms < self._next_check_ms:
            return
        self._next_check_ms = now_ms + CHECK_INTERVAL_MS
        self._authenticator.recheck_admin_keys()
        self._authenticator.close_invalid_logins()
        warnings = tuple(self.warnings())
        for warning in warnings:
            if warning not in self._logged_warnings:
                self._log.warning("API key settings need attention", reason=warning)
        self._logged_warnings = warnings

    def expiring_keys(self) -> list[ApiKey]:
        """Return the keys that clients have used and that expire within ``KEY_EXPIRY_WARNING_MS``."""
        keys, horizon_ms = (
            self._replica.applier.machine.keyring.keys,
            self._replica.log_time.now_ms() + limits.KEY_EXPIRY_WARNING_MS,
        )
        used_keys = [keys[id] for id in self._authenticator.last_used() if id in keys]
        return [
            key
            for key in used_keys
            if key.ended_ms is None and key.expires_ms is not None and key.expires_ms <= horizon_ms
        ]

    def _list_keys_with_old_secret_in_use(self) -> list[ApiKey]:
        horizon_ms = self._replica.log_time.now_ms() + limits.KEY_EXPIRY_WARNING_MS
        return [
            key
            for key in self._replica.applier.machine.keyring.active.values()
            if self._authenticator.is_old_secret_in_use(key) and (key.next_expiry_ms or 0) <= horizon_ms
        ]

    def public_warnings(self) -> list[str]:
        """Return the warnings that name no API key."""
        if not self._is_open_to_network:
            return []
        return [
            "auth.required is false, so every machine that can reach this broker has full access without an API key"
        ]

    def warnings(self) -> dict[str, WarningLevel]:
        """Return the current warnings and their levels, for the log and the cluster status."""
        warnings: dict[str, WarningLevel] = dict.fromkeys(self.public_warnings(), "warning")
        if names := _format_names(self.expiring_keys()):
            advice = "Replace these API keys before then, or their clients will be rejected"
            warnings[f"keys in use expire within 14 days: {names}. {advice}"] = "warning"
        # A client with a rotated key file keeps its connection too, so this must neither fail a check nor alert.
        if names := _format_names(self._list_keys_with_old_secret_in_use()):
            advice = "Restart those clients with the new secret, unless their key file already has it"
            warnings[f"keys in use expire within 14 days: the previous secret of {names}. {advice}"] = "note"
        return warnings

    def statistics(self) -> dict[str, int]:
        """Return whether API keys are ``required``, how many clients are ``without`` a key, and how many keys in use
        are ``ending`` soon.
        """
        authenticator = self._authenticator
        return {
            "required": int(authenticator.is_required),
            "without": authenticator.keyless_client_count,
            "ending": len(self.expiring_keys()),
        }


def _format_names(keys: list[ApiKey]) -> str:
    names = sorted(key.name for key in keys)
    return ", ".join(names[:NAMES_SHOWN]) + (", ..." if len(names) > NAMES_SHOWN else "")
