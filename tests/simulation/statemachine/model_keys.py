"""The reference model for API keys and the audit log."""

from typing import Any

from tq import limits
from tq.errors import Backpressure, Conflict, InvalidRequest, InvalidState, NotFound, TqError
from tq.statemachine import commands as c

PERMISSIONS = ("submit", "read", "work", "operate", "admin")
AUDITED_COMMANDS = {
    c.QueueSet: "queue.set",
    c.Retry: "tasks.retry",
    c.RetryAlone: "tasks.retry",
    c.RetryOutOfOrder: "tasks.retry",
    c.JobOutOfOrder: "by its verb",
    c.Resolve: "tasks.resolve",
    c.SessionDrain: "worker.drain",
    c.Purge: "tasks.purge",
    c.JobStart: "by its verb",
    c.JobBegin: "by its verb",
    c.JobStop: "job.stop",
    c.CronSet: "cron.set",
    c.CronRemove: "cron.remove",
    c.CronPause: "cron.pause or cron.resume",
    c.CronRun: "cron.run",
    c.LimitChange: "by its change",
    c.HooksRemove: "hook.remove",
    c.KeyCreate: "key.create",
    c.KeyRevoke: "key.revoke",
    c.KeyRotate: "key.rotate",
}


class Keys:
    def __init__(self) -> None:
        self.keys: dict[str, dict[str, Any]] = {}
        self.audit_log: list[tuple[int, str, str, str, str]] = []  # (time, actor, address, action, outcome)

    def create(self, now: int, command: c.KeyCreate) -> Any:
        if not set(command.permissions) <= set(PERMISSIONS) or not command.permissions:
            return InvalidRequest("")
        if any("*" in pattern[:-1] or not pattern for pattern in command.queues):
            return InvalidRequest("")
        if command.queues and "admin" in command.permissions:
            return InvalidRequest("")
        requested = {
            "id": command.key,
            "name": command.name,
            "permissions": command.permissions,
            "queues": command.queues,
            "rate": command.rate,
            "by": command.by,
            "created_ms": now,
            "ended_ms": None,
            "revoked": False,
            "expires_ms": None if command.expires_in_ms is None else now + command.expires_in_ms,
            "secrets": [(command.secret, None)],
        }
        existing = self.keys.get(command.key)
        if existing is not None:
            if existing["ended_ms"] is not None:
                return InvalidState("")
            lasts = existing["expires_ms"] and existing["expires_ms"] - existing["created_ms"]
            compared_fields = ("name", "permissions", "queues", "rate")
            is_same = lasts == command.expires_in_ms and all(
                existing[name] == requested[name] for name in compared_fields
            )
            if not is_same or command.secret not in [secret for secret, _ in existing["secrets"]]:
                return Conflict("")
            return self.view(command.key)
        if any(key["name"] == command.name and key["ended_ms"] is None for key in self.keys.values()):
            return Conflict("")
        if len(self.keys) >= limits.KEYS_MAX:
            ended = [(key["ended_ms"], id) for id, key in self.keys.items() if key["ended_ms"] is not None]
            if not ended:
                return Backpressure("")
            del self.keys[min(ended)[1]]
        self.keys[command.key] = requested
        return self.view(command.key)

    def find(self, key: str) -> str | None:
        if key in self.keys:
            return key
        named = [(one["ended_ms"] is None, one["ended_ms"], id) for id, one in self.keys.items() if one["name"] == key]
        return max(named)[2] if named else None

    def revoke(self, now: int, command: c.KeyRevoke) -> Any:
        id = self.find(command.key)
        if id is None:
            return NotFound("")
        if self.keys[id]["ended_ms"] is None:
            self.keys[id] |= {"ended_ms": now, "revoked": True}
        return self.view(id)

    def rotate(self, now: int, command: c.KeyRotate) -> Any:
        id = self.find(command.key)
        if id is None:
            return NotFound("")
        key = self.keys[id]
        if key["ended_ms"] is not None:
            return InvalidState("")
        present = key["secrets"][0][0]
        if present != command.secret:
            old = [(present, now + command.keep_ms)] if command.keep_ms else []
            key["secrets"] = [(command.secret, None), *old]
        return self.view(id)

    def timers(self) -> list[tuple[int, bytes]]:
        entries = []
        for id, key in self.keys.items():
            times = [key["expires_ms"], *(until for _, until in key["secrets"])]
            if key["ended_ms"] is None and any(times):
                entries.append((min(time for time in times if time), id.encode().ljust(16, b"\0")))
        return entries

    def fire_timer(self, now: int, id: bytes) -> None:
        key = self.keys[id.rstrip(b"\0").decode()]
        if key["expires_ms"] and key["expires_ms"] <= now:
            key["ended_ms"] = now
        else:
            key["secrets"] = [(secret, until) for secret, until in key["secrets"] if not until or until > now]

    def is_active(self, id: str) -> bool:
        return id in self.keys and self.keys[id]["ended_ms"] is None

    def audit(self, now: int, command: c.Audited | c.AuditNote, what: str, answer: Any) -> None:
        outcome = answer.code if isinstance(answer, TqError) else ""
        self.audit_log = [note for note in self.audit_log if note[0] + limits.AUDIT_KEEP_MS > now]
        self.audit_log = [*self.audit_log, (now, command.by, command.address, what, outcome)][-limits.AUDIT_ROWS_MAX :]

    def view(self, id: str) -> dict[str, Any]:
        key = dict(self.keys[id])
        untils = [until for _, until in key.pop("secrets") if until]
        return key | {"old_secret_until_ms": untils[0] if untils else None}
