"""Keys of clients: who has which, and that one is made, changed or revoked; and who changed what."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import attrs

from tq import limits
from tq.broker.authz.auditing import Auditor
from tq.broker.authz.secret_scan import check_text, mask_values
from tq.broker.core.deferred_replies import make_responder
from tq.broker.core.request_limits import text_bytes
from tq.broker.core.requester import Requester
from tq.broker.replica.leader_check import ConfirmLeader
from tq.broker.replica.replica import Replica
from tq.errors import InvalidRequest, Unsupported
from tq.protocol import messages as m
from tq.statemachine import commands
from tq.statemachine.access import audit
from tq.util.redact import parse_key_reference

COMMAND_BYTES: Final = 512


@attrs.frozen(eq=False)
class ApiKeyHandlers:
    _replica: Replica
    _auditor: Auditor
    _confirm_leader: ConfirmLeader
    _revoking_keys: set[str]  # of ``Authorization``
    _last_used: Callable[[], dict[str, int]]

    def manage_keys(self, asker: Requester, message: m.Keys) -> None:
        change = message.change
        if change in ("list", "index"):
            self._list_keys(asker, message.rid, is_empty=change == "index")
            return
        if change not in _COMMANDS:
            raise Unsupported(f'this broker does not support the API key operation "{change[:80]}"')
        given = dict(message.arguments)
        if isinstance(given.get("key"), str):
            given["key"] = self._strip_secret(given["key"])
        check_text(given)
        command = _build_command(change, given, asker.principal.name or asker.peer)
        size = COMMAND_BYTES + text_bytes([str(value) for value in given.values()])
        done = make_responder(asker, message.rid, lambda key, index: m.KeysReply(message.rid, index, [key]))
        known = self._replica.machine.keyring.find(str(given.get("key")))
        if change != "revoke" or known is None:
            self._auditor.propose(asker, command, 1, size, done)
            return

        def decided(answer: object, index: int) -> None:
            self._revoking_keys.discard(known.id)
            done(answer, index)

        self._auditor.propose(asker, command, 1, size, decided)
        self._revoking_keys.add(known.id)

    def _strip_secret(self, text: str) -> str:
        """Who has found a leaked key pastes that: its text, or ``NAME:SECRET``. It is written nowhere."""
        key = parse_key_reference(text)
        name, colon, _secret = key.partition(":")
        return name if colon and self._replica.machine.keyring.find(key) is None else key

    def _list_keys(self, asker: Requester, rid: int, *, is_empty: bool) -> None:
        """Of a leader that is sure to be one: no key is missing, and none that was revoked is shown as good."""

        def confirmed(index: int) -> None:
            used_ms = self._last_used()
            known = [] if is_empty else self._replica.machine.keyring.keys.values()
            keys = [{**key.to_view(), "used_ms": used_ms.get(key.id)} for key in known]
            keys.sort(key=lambda key: (key["created_ms"], key["id"]))
            asker.send(m.KeysReply(rid, max(index, self._replica.applied_index), keys))

        self._confirm_leader(asker, rid, confirmed)

    def read_audit_log(self, asker: Requester, message: m.Audit) -> None:
        given = message.filter
        if not given.keys() <= {"by", "what", "since_ms"}:
            raise InvalidRequest.of("filter", sorted(given), "must contain only by, what and since_ms")
        by, what, since_ms = given.get("by"), given.get("what", ""), given.get("since_ms", 0)
        if not (isinstance(by, str | None) and isinstance(what, str) and isinstance(since_ms, int)):
            raise InvalidRequest.of(
                "filter", given, "by and what must be strings, and since_ms must be a time in milliseconds"
            )
        replica, now_ms = self._replica, self._replica.log_time.now_ms()
        rows, before = audit.read_page(replica.txn, now_ms, message.before, audit.AuditFilter(by, what, since_ms))
        for row in rows:  # an older node may have written down what somebody had pasted
            row["facts"] = mask_values(row["facts"])
        asker.send(m.AuditReply(message.rid, replica.applied_index, rows, before))


def _build_command(change: str, arguments: dict[str, Any], by: str) -> commands.Command:
    """Whoever applies it judges the values."""
    cls, defaults = _COMMANDS[change]
    if not arguments.keys() <= defaults.keys():
        raise InvalidRequest.of("arguments", sorted(arguments), f"{change} accepts only {', '.join(defaults)}")
    values = list((defaults | arguments).values())
    if change == "create":
        values.append(by[: limits.KEY_CHARS_MAX])
    made: commands.Command = cls(*values)
    return made


_COMMANDS: Final[dict[str, tuple[Any, dict[str, Any]]]] = {
    "create": (
        commands.KeyCreate,
        {
            "id": None,
            "name": None,
            "secret": None,
            "permissions": None,
            "queues": [],
            "expires_in_ms": None,
            "rate": None,
        },
    ),
    "revoke": (commands.KeyRevoke, {"key": None}),
    "rotate": (commands.KeyRotate, {"key": None, "secret": None, "keep_ms": 0}),
}
"""The arguments are the first fields of the command, in this order."""
