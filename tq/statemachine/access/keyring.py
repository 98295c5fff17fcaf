"""API keys and the commands that create, revoke and rotate them. The log and the state contain only hashes of secrets.

An expired or revoked key stays stored until its slot is needed (KEYS_MAX), so that repeating the original request
cannot revive it. The leader closes the key's sessions separately (``tq/broker/leader/services/expire_leases.py``),
because there can be many and one entry may do only a bounded amount of work.

Each key is stored in META as a CBOR array of the ``ApiKey`` fields. It has at most one timer, which fires when the key
or its previous secret expires.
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
"""A secret as ``(scheme, hash, valid until)``. The time is None if the secret is valid as long as its key."""


@attrs.frozen
class ApiKey:
    """A stored API key. All times are log times.

    Attributes:
        secrets: The current secret, followed by the previous one while that is still valid.
        queues: Patterns of the queues that the key may use (``tq.auth.permissions.QueueScope``).
        ended_ms: When the key expired or was revoked, or None while it is active.
    """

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
        """The next time at which the key or one of its secrets expires, or None."""
        if self.ended_ms is not None:
            return None
        times = [self.expires_ms, *(until_ms for _scheme, _hash, until_ms in self.secrets)]
        return min((at_ms for at_ms in times if at_ms is not None), default=None)

    def to_view(self) -> dict[str, Any]:
        """Return the key as clients see it, without the hashes."""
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
            "old_secret_until_ms": next((until_ms for _, _, until_ms in self.secrets if until_ms is not None), None),
        }


class Keyring:
    """An in-memory index of the stored API keys.

    Attributes:
        keys: All keys, by ID.
        active: The keys that have not expired or been revoked, by name.
    """

    def __init__(self, txn: ReadTxn) -> None:
        # All API keys, by ID.
        self.keys: dict[str, ApiKey] = {}
        # The API keys that are neither expired nor revoked, by name.
        self.active: dict[str, ApiKey] = {}
        for _, raw in scan(txn, Table.META, keys.API_KEY):
            id, name, secrets, permission_names, queues, *other_fields = cbor.loads(raw)
            secrets = tuple([tuple(secret) for secret in secrets])
            self._index(ApiKey(id, name, secrets, tuple(permission_names), tuple(queues), *other_fields))

    def find(self, id_or_name: str) -> ApiKey | None:
        """Look up a key by ID or name. If the name is shared, prefer the active one, then the one that ended last."""
        match = self.keys.get(id_or_name) or self.active.get(id_or_name)
        if match is not None:
            return match
        inactive = [candidate for candidate in self.keys.values() if candidate.name == id_or_name]
        return max(inactive, key=_end_order, default=None)

    def put(self, txn: Txn, key: ApiKey) -> None:
        """Store a new or changed key, and update its timer."""
        existing = self.keys.get(key.id)
        old_timer_ms = None if existing is None else existing.next_expiry_ms
        if old_timer_ms != key.next_expiry_ms:
            if old_timer_ms is not None:
                txn.delete(Table.TIMERS, keys.timer(Timer.KEY, old_timer_ms, key.id.encode()))
            if key.next_expiry_ms is not None:
                txn.put(Table.TIMERS, keys.timer(Timer.KEY, key.next_expiry_ms, key.id.encode()), b"")
        txn.put(Table.META, keys.API_KEY + key.id.encode(), cbor.dumps(list(attrs.astuple(key, recurse=False))))
        self._index(key)

    def ensure_capacity(self, txn: Txn) -> bool:
        """Make space for one more key, evicting the oldest inactive key if needed. Return False if all are active."""
        if len(self.keys) < limits.KEYS_MAX:
            return True
        inactive = [key for key in self.keys.values() if key.ended_ms is not None]
        if not inactive:
            return False
        oldest = min(inactive, key=_end_order)
        del self.keys[oldest.id]
        txn.delete(Table.META, keys.API_KEY + oldest.id.encode())
        return True

    def delete_all(self, txn: Txn) -> None:
        """Delete all keys, so that a new cluster can start from this state without inheriting them."""
        for key in self.keys.values():
            txn.delete(Table.META, keys.API_KEY + key.id.encode())
            if key.next_expiry_ms is not None:
                txn.delete(Table.TIMERS, keys.timer(Timer.KEY, key.next_expiry_ms, key.id.encode()))
        self.keys.clear()
        self.active.clear()

    def _index(self, key: ApiKey) -> None:
        """Update the in-memory maps. An inactive key must not evict a newer active key that has the same name."""
        self.keys[key.id] = key
        if key.ended_ms is None:
            self.active[key.name] = key
        elif self.active.get(key.name, key).id == key.id:
            self.active.pop(key.name, None)


def _end_order(key: ApiKey) -> tuple[int, str]:
    """Return a sort key that orders inactive keys by the time they ended."""
    return key.ended_ms or 0, key.id


# ---- Commands ----


def create_key(ctx: ApplyContext, command: KeyCreate) -> dict[str, Any] | TqError:
    """Create an API key. Return its view, or the error that rejects it."""
    keyring, secret = ctx.keyring, _new_secret(command.secret)
    try:
        check_name("name", command.name)
        check_name("by", command.by, limits.KEY_CHARS_MAX)
        _check_choices("permissions", command.permissions, permissions.NAMES)
        if command.format > ctx.format:  # An older leader proposed the command, and older nodes reject it.
            raise InvalidRequest.of(
                "permissions", command.permissions, "`schedule` requires a newer tq version on every node"
            )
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
    requested = ApiKey(
        command.key, command.name, (secret,), tuple(command.permissions), tuple(command.queues), command.expires_in_ms,
        command.rate, command.by, ctx.time_ms,
    )  # fmt: skip
    existing = keyring.keys.get(command.key)
    if existing is not None:
        return _check_repeated_create(existing, requested)
    if command.name in keyring.active:
        return Conflict(
            f"an API key named {command.name!r} already exists. Choose another name, or revoke it first with `tq keys revoke`"
        )
    if not keyring.ensure_capacity(ctx.txn):
        return Backpressure(
            f"the cluster has reached its limit of {limits.KEYS_MAX:,} API keys. Revoke unused keys with `tq keys revoke`"
        )
    keyring.put(ctx.txn, requested)
    return requested.to_view()


def _check_repeated_create(existing: ApiKey, requested: ApiKey) -> dict[str, Any] | TqError:
    """Handle a request to create an API key whose ID already exists.

    Returns the existing key's view if it is active and has the same secret and settings, even if another caller created
    it. Returns an error otherwise.
    """
    if existing.ended_ms is not None:
        status = "was revoked" if existing.is_revoked else "has expired"
        return InvalidState(f"API key {existing.id} {status} and cannot be created again. Create a new key instead")
    if not any(_has_same_hash(requested.secrets[0], secret) for secret in existing.secrets):
        return Conflict(f"API key {existing.id} already exists with a different secret. It may have been rotated")
    expected = attrs.evolve(requested, secrets=existing.secrets, by=existing.by, created_ms=existing.created_ms)
    if existing != expected:
        return Conflict(
            f"API key {existing.id} already exists with different permissions or settings. Revoke it and create a new key"
        )
    return existing.to_view()


def revoke_key(ctx: ApplyContext, command: KeyRevoke) -> dict[str, Any] | TqError:
    """Revoke an API key, unless it is already inactive. Return its description for the client, or an error."""
    key = ctx.keyring.find(command.key)
    if key is None:
        return _key_not_found(command.key)
    if key.ended_ms is None:
        key = _deactivate(ctx, key, is_revoked=True)
    return key.to_view()


def rotate_key(ctx: ApplyContext, command: KeyRotate) -> dict[str, Any] | TqError:
    """Replace an API key's secret, and return the key's view or an error.

    The previous secret stays valid for ``command.keep_ms``. A secret is ``(scheme, hash, valid until)``. If the scheme
    and hash are already current, the request is a repeat and changes nothing.
    """
    key, secret = ctx.keyring.find(command.key), _new_secret(command.secret)
    if key is None:
        return _key_not_found(command.key)
    if key.ended_ms is not None:
        return InvalidState(f"cannot rotate API key {key.id}: it has expired or was revoked. Create a new key instead")
    current = key.secrets[0]
    if not _has_same_hash(current, secret):
        scheme, secret_hash, _until_ms = current
        previous = (scheme, secret_hash, ctx.time_ms + command.keep_ms)
        key = attrs.evolve(key, secrets=(secret, previous) if command.keep_ms else (secret,))
        ctx.keyring.put(ctx.txn, key)
        # This makes the broker close the connections whose secret is no longer valid.
        ctx.api_keys_changed.append(key.id)
    return key.to_view()


def on_timer(ctx: ApplyContext, id: bytes) -> None:
    """Deactivate an expired key, or drop its expired previous secret."""
    key = ctx.keyring.keys[id.rstrip(b"\0").decode()]  # Timers pad their IDs with zeros.
    if key.expires_ms is not None and key.expires_ms <= ctx.time_ms:
        _deactivate(ctx, key, is_revoked=False)
        return
    secrets = tuple(
        [
            (scheme, secret_hash, until_ms)
            for scheme, secret_hash, until_ms in key.secrets
            if until_ms is None or until_ms > ctx.time_ms
        ]
    )
    ctx.keyring.put(ctx.txn, attrs.evolve(key, secrets=secrets))
    # This makes the broker close the connections that authenticated with the expired secret.
    ctx.api_keys_changed.append(key.id)


def _deactivate(ctx: ApplyContext, key: ApiKey, *, is_revoked: bool) -> ApiKey:
    """Mark an API key as revoked or, without ``is_revoked``, as expired. Store it and return it."""
    key = attrs.evolve(key, ended_ms=ctx.time_ms, is_revoked=is_revoked)
    ctx.keyring.put(ctx.txn, key)
    # This makes the broker close the key's connections and worker sessions.
    ctx.api_keys_changed.append(key.id)
    return key


def _has_same_hash(first: Secret, second: Secret) -> bool:
    """Return whether two secrets have the same scheme and hash, regardless of how long they are valid."""
    return first[:2] == second[:2]


def _new_secret(fields: list[Any]) -> Secret:
    """Convert a command's ``[scheme, hash]`` to a secret that has no expiry time of its own."""
    return (fields[0], fields[1], None)


def _check_choices(field: str, values: list[str], choices: Iterable[str]) -> None:
    """Raise InvalidRequest unless ``values`` is a non-empty list of distinct ``choices``."""
    for name in values:
        if name not in choices:
            raise InvalidRequest.of(field, name, f"must be one of {', '.join(choices)}")
    if not values or len(set(values)) < len(values):
        raise InvalidRequest.of(field, values, "must have at least one item and no duplicates")


def _key_not_found(key: str) -> NotFound:
    return NotFound(f"there is no API key with the name or ID {key[: limits.NAME_CHARS_MAX]!r}")
