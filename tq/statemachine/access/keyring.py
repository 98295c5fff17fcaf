"""Keys of clients in the state: who has which, what it may do, and until when. Neither the log
nor the state has a secret, only hashes.

A key that has ended stays as long as there is room (KEYS_MAX), so that nobody brings a revoked one back by
asking for it again. Its sessions are closed by the leader (``tq/broker/leader/services/expire_leases.py``): they may be
many, and an entry does a bounded piece of work.

A key is in META as CBOR, the fields of ``Key`` in order. One timer a key rings when it, or an old secret of it, ends.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import attrs

from tq import limits
from tq.auth import permissions
from tq.errors import Backpressure, Conflict, InvalidRequest, InvalidState, NotFound, TqError
from tq.model import cbor
from tq.model.task_spec import check_name
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import KeyCreate, KeyRevoke, KeyRotate, Timer
from tq.statemachine.table_scan import scan
from tq.store import keys
from tq.store.tables import Table
from tq.store.txn import ReadTxn, Txn

Secret = tuple[str, bytes, int | None]
"""Scheme, hash, and until when it is good; None: as long as the key."""


@attrs.frozen
class ApiKey:
    """``secrets``: the present one first. ``queues``: patterns (``tq.auth.permissions.Queues``). Times are log time."""

    id: str
    name: str
    secrets: tuple[Secret, ...]
    permissions: tuple[str, ...]
    queues: tuple[str, ...]
    expires_in_ms: int | None
    rate: int | None
    by: str
    created_ms: int
    ended_ms: int | None = None
    is_revoked: bool = False

    @property
    def expires_ms(self) -> int | None:
        return None if self.expires_in_ms is None else self.created_ms + self.expires_in_ms

    @property
    def next_expiry_ms(self) -> int | None:
        """When something of it ends by time."""
        if self.ended_ms is not None:
            return None
        times = [self.expires_ms, *(until_ms for _scheme, _hash, until_ms in self.secrets)]
        return min((at_ms for at_ms in times if at_ms is not None), default=None)

    def to_view(self) -> dict[str, Any]:
        """For people and programs: all but the hashes."""
        return {
            "id": self.id,
            "name": self.name,
            "permissions": list(self.permissions),
            "queues": list(self.queues),
            "rate": self.rate,
            "by": self.by,
            "created_ms": self.created_ms,
            "expires_ms": self.expires_ms,
            "ended_ms": self.ended_ms,
            "revoked": self.is_revoked,
            "old_secret_until_ms": next((until for _, _, until in self.secrets if until is not None), None),
        }


class Keyring:
    """All keys, by id; what is in memory follows from the rows. ``living``: those that have not ended, by name."""

    def __init__(self, txn: ReadTxn) -> None:
        self.keys: dict[str, ApiKey] = {}
        self.active: dict[str, ApiKey] = {}
        for _, raw in scan(txn, Table.META, keys.API_KEY):
            id, name, secrets, *more = cbor.loads(raw)
            more[0], more[1] = tuple(more[0]), tuple(more[1])
            self._index(ApiKey(id, name, tuple([tuple(secret) for secret in secrets]), *more))

    def find(self, key: str) -> ApiKey | None:
        """By id, or by name: the one that has not ended, else the one that ended last."""
        found = self.keys.get(key) or self.active.get(key)
        if found is not None:
            return found
        ended = [one for one in self.keys.values() if one.name == key]
        return max(ended, key=_end_order, default=None)

    def put(self, txn: Txn, key: ApiKey) -> None:
        known = self.keys.get(key.id)
        before_ms = None if known is None else known.next_expiry_ms
        if before_ms != key.next_expiry_ms:
            if before_ms is not None:
                txn.delete(Table.TIMERS, keys.timer(Timer.KEY, before_ms, key.id.encode()))
            if key.next_expiry_ms is not None:
                txn.put(Table.TIMERS, keys.timer(Timer.KEY, key.next_expiry_ms, key.id.encode()), b"")
        txn.put(Table.META, keys.API_KEY + key.id.encode(), cbor.dumps(list(attrs.astuple(key, recurse=False))))
        self._index(key)

    def ensure_capacity(self, txn: Txn) -> bool:
        """For one more. The one that ended first is forgotten for it; False: there is none."""
        if len(self.keys) < limits.KEYS_MAX:
            return True
        ended = [key for key in self.keys.values() if key.ended_ms is not None]
        if not ended:
            return False
        oldest = min(ended, key=_end_order)
        del self.keys[oldest.id]
        txn.delete(Table.META, keys.API_KEY + oldest.id.encode())
        return True

    def delete_all(self, txn: Txn) -> None:
        """Of a state that another cluster begins with."""
        for key in self.keys.values():
            txn.delete(Table.META, keys.API_KEY + key.id.encode())
            if key.next_expiry_ms is not None:
                txn.delete(Table.TIMERS, keys.timer(Timer.KEY, key.next_expiry_ms, key.id.encode()))
        self.keys.clear()
        self.active.clear()

    def _index(self, key: ApiKey) -> None:
        self.keys[key.id] = key
        if key.ended_ms is None:
            self.active[key.name] = key
        elif self.active.get(key.name, key).id == key.id:
            self.active.pop(key.name, None)


def _end_order(key: ApiKey) -> tuple[int, str]:
    return key.ended_ms or 0, key.id


# ---- commands ------------------------------------------------------------------------------------------


def create_key(entry: ApplyContext, command: KeyCreate) -> dict[str, Any] | TqError:
    ring, secret = entry.keyring, _new_secret(command.secret)
    try:
        check_name("name", command.name)
        check_name("by", command.by, limits.KEY_CHARS_MAX)
        _check_choices("permissions", command.permissions, permissions.NAMES)
        for pattern in command.queues:
            check_name("queues", pattern)
            if "*" in pattern[:-1]:
                raise InvalidRequest.of("queues", pattern, "`*` is allowed only at the end of a queue pattern")
        if command.queues and "admin" in command.permissions:
            raise InvalidRequest.of(
                "queues", command.queues, "an API key with the admin permission cannot be restricted to queues"
            )
    except InvalidRequest as error:
        return error
    wanted = ApiKey(
        command.key, command.name, (secret,), tuple(command.permissions), tuple(command.queues), command.expires_in_ms,
        command.rate, command.by, entry.time_ms,
    )  # fmt: skip
    known = ring.keys.get(command.key)
    if known is not None:
        return _check_repeated_create(known, wanted)
    if command.name in ring.active:
        return Conflict(
            f"an API key named {command.name!r} already exists. Choose another name, or revoke it first with `tq keys revoke`"
        )
    if not ring.ensure_capacity(entry.txn):
        return Backpressure(
            f"the cluster has reached its limit of {limits.KEYS_MAX:,} API keys. Revoke unused keys with `tq keys revoke`"
        )
    ring.put(entry.txn, wanted)
    return wanted.to_view()


def _check_repeated_create(known: ApiKey, wanted: ApiKey) -> dict[str, Any] | TqError:
    """The same request answers the same, whoever asks."""
    if known.ended_ms is not None:
        how = "was revoked" if known.is_revoked else "has expired"
        return InvalidState(f"API key {known.id} {how} and cannot be created again. Create a new key instead")
    if wanted.secrets[0][:2] not in [secret[:2] for secret in known.secrets]:
        return Conflict(f"API key {known.id} already exists with a different secret. It may have been rotated")
    same = attrs.evolve(wanted, secrets=known.secrets, by=known.by, created_ms=known.created_ms)
    if known != same:
        return Conflict(
            f"API key {known.id} already exists with different permissions or settings. Revoke it and create a new key"
        )
    return known.to_view()


def revoke_key(entry: ApplyContext, command: KeyRevoke) -> dict[str, Any] | TqError:
    key = entry.keyring.find(command.key)
    if key is None:
        return _key_not_found(command.key)
    if key.ended_ms is None:
        key = _deactivate(entry, key, is_revoked=True)
    return key.to_view()


def rotate_key(entry: ApplyContext, command: KeyRotate) -> dict[str, Any] | TqError:
    key, secret = entry.keyring.find(command.key), _new_secret(command.secret)
    if key is None:
        return _key_not_found(command.key)
    if key.ended_ms is not None:
        return InvalidState(f"cannot rotate API key {key.id}: it has expired or was revoked. Create a new key instead")
    now = key.secrets[0]
    if now[:2] != secret[:2]:
        old = (now[0], now[1], entry.time_ms + command.keep_ms)
        key = attrs.evolve(key, secrets=(secret, old) if command.keep_ms else (secret,))
        entry.keyring.put(entry.txn, key)
        entry.api_keys_changed.append(key.id)
    return key.to_view()


def on_timer(entry: ApplyContext, id: bytes) -> None:
    """Its timer: it has ended, or an old secret of it."""
    key = entry.keyring.keys[id.rstrip(b"\0").decode()]
    if key.expires_ms is not None and key.expires_ms <= entry.time_ms:
        _deactivate(entry, key, is_revoked=False)
        return
    secrets = tuple([secret for secret in key.secrets if secret[2] is None or secret[2] > entry.time_ms])
    entry.keyring.put(entry.txn, attrs.evolve(key, secrets=secrets))
    entry.api_keys_changed.append(key.id)


def _deactivate(entry: ApplyContext, key: ApiKey, *, is_revoked: bool) -> ApiKey:
    key = attrs.evolve(key, ended_ms=entry.time_ms, is_revoked=is_revoked)
    entry.keyring.put(entry.txn, key)
    entry.api_keys_changed.append(key.id)
    return key


def _new_secret(fields: list[Any]) -> Secret:
    return (fields[0], fields[1], None)


def _check_choices(field: str, given: list[str], known: Iterable[str]) -> None:
    for name in given:
        if name not in known:
            raise InvalidRequest.of(field, name, f"must be one of {', '.join(known)}")
    if not given or len(set(given)) < len(given):
        raise InvalidRequest.of(field, given, "must have at least one item and no duplicates")


def _key_not_found(key: str) -> NotFound:
    return NotFound(f"there is no API key with the name or ID {key[: limits.NAME_CHARS_MAX]!r}")
