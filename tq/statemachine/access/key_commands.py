"""The commands that create, revoke and rotate API keys. The log contains only hashes of secrets.

An expired or revoked key stays stored until its slot is needed (KEYS_MAX), so that repeating the original request
cannot revive it. The leader closes the key's sessions separately (``tq/broker/leader/services/expire_leases.py``),
because there can be many and one entry may do only a bounded amount of work.
"""

from collections.abc import Iterable
from typing import Any

import attrs

from tq import limits
from tq.auth import permissions
from tq.errors import Backpressure, Conflict, InvalidRequest, InvalidState, NotFound, TqError
from tq.model.task_spec import check_name
from tq.statemachine.access.keyring import ApiKey, Secret
from tq.statemachine.apply_context import ApplyContext
from tq.statemachine.commands import KeyCreate, KeyRevoke, KeyRotate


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
        command.key,
        command.name,
        (secret,),
        tuple(command.permissions),
        tuple(command.queues),
        command.expires_in_ms,
        command.rate,
        command.by,
        ctx.time_ms,
    )
    existing = keyring.keys.get(command.key)
    if existing is not None:
        return _check_repeated_create(existing, requested)
    if command.name in keyring.active:
        return Conflict(
            f"an API key named {command.name!r} already exists. Choose another name, "
            "or revoke it first with `tq keys revoke`"
        )
    if not keyring.ensure_capacity(ctx.txn):
        return Backpressure(
            f"the cluster has reached its limit of {limits.KEYS_MAX:,} API keys. "
            "Revoke unused keys with `tq keys revoke`"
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
            f"API key {existing.id} already exists with different permissions or settings. "
            "Revoke it and create a new key"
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
        ctx.result.api_keys_changed.append(key.id)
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
    ctx.result.api_keys_changed.append(key.id)


def _deactivate(ctx: ApplyContext, key: ApiKey, *, is_revoked: bool) -> ApiKey:
    """Mark an API key as revoked or, without ``is_revoked``, as expired. Store it and return it."""
    key = attrs.evolve(key, ended_ms=ctx.time_ms, is_revoked=is_revoked)
    ctx.keyring.put(ctx.txn, key)
    # This makes the broker close the key's connections and worker sessions.
    ctx.result.api_keys_changed.append(key.id)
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
