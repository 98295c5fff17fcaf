"""Who asks: found out once for each connection, when it says HELLO.

Theory. Every node has all keys in its state, so it answers by itself. But what it has applied may be old: a key that it
does not know, or a secret, may have come a moment ago. So it refuses nobody before it has caught up with the leader
(``broker/replica/follower_read.py``). A connection has its principal until its end, and the end of a key ends its
connections.

For a client that is connected to another node, that node has seen the secret. It names the key's id, and the leader
judges by its own state.

``auth.admin_key_file`` is the way in when there is no key yet, or no leader: it belongs to this node alone, and is read
each time that somebody shows a key that is in no state.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from tq.auth import api_keys, logins, passwords
from tq.auth.api_keys import ApiKey
from tq.auth.logins import Login
from tq.auth.passwords import PasswordKey
from tq.auth.permissions import QueueScope, from_names
from tq.broker.authn.login_signer import LoginSigner
from tq.broker.authn.password_check import PasswordChecker
from tq.broker.core.context import NodeContext
from tq.broker.core.deferred_replies import run_or_send_error
from tq.broker.core.principal import FILE_ADMIN, LOCAL, UNAUTHENTICATED, UNRESTRICTED, Principal
from tq.broker.core.requester import Requester
from tq.broker.replica.follower_read import FollowerRead
from tq.broker.replica.replica import Replica
from tq.config import Config
from tq.errors import BrokerUnavailable, InvalidRequest, TqError, Unauthenticated, Unsupported
from tq.protocol import messages as m
from tq.protocol.peer import FINGERPRINT, fingerprint
from tq.statemachine.access.keyring import ApiKey as Key
from tq.statemachine.access.keyring import Keyring

KEY_REQUIRED_MESSAGE: Final = (
    "this cluster requires an API key. Set `api_key=`, TQ_API_KEY or TQ_API_KEY_FILE in the client"
)
LOGIN_EXPIRED_MESSAGE: Final = "this login has expired or is no longer valid. Sign in again"
AdminKeys = Callable[[], Sequence[ApiKey]]
"""Those that ``auth.admin_key_file`` has now."""

PrincipalId = str
"""How nodes name a principal to each other: the id of its key, or one of these."""
FILE_ADMIN_ID: Final = "file-admin"
ANONYMOUS_ID: Final = "none"
LOCAL_ID: Final = "local"
KEYLESS_IDS: Final = frozenset({ANONYMOUS_ID, LOCAL_ID})

KEYS_USED_FIELD: Final = "keys_used"
"""In the status that nodes tell each other."""
REJECTION_LOG_INTERVAL_MS: Final = 1_000
"""A line about refusals at most so often."""


def no_admin_keys() -> Sequence[ApiKey]:
    """There is no such file."""
    return ()


class Authenticator:
    """
    Attributes:
        is_required: nobody is let in without a key.
    """

    def __init__(
        self,
        context: NodeContext,
        replica: Replica,
        admin_keys: AdminKeys,
        secrets: Sequence[bytes],
        ask: Callable[[Requester, m.Message], None],
    ) -> None:
        """secrets: see ``Signer``. ask: see ``CatchingUp``."""
        clock, random = context.clock, context.random
        self.is_required = context.config.requires_api_keys
        self._config = context.config
        self.password_checker = PasswordChecker(context.new_background(), clock, random)
        self._applier = replica.applier
        self._admin_keys = admin_keys
        self._follower_read = FollowerRead(replica.applier, replica.waits, ask)
        self._clock = clock
        self._log = context.log
        self._fingerprint = fingerprint(context.cluster_id)
        self._signer = LoginSigner(context.cluster_id, secrets, clock, random)
        self._admin_key_users: dict[Requester, ApiKey] = {}  # by who came in by the file
        self._logins: dict[Requester, Login] = {}  # by who has shown one
        self._last_used_ms: dict[str, int] = {}  # when each key was shown last to any node; wall time
        self._unlogged_rejections = 0  # since that was logged
        self._next_log_ms = clock.monotonic_ms()
        self._requesters: dict[
            str, dict[Requester, None]
        ] = {}  # by the id of their key; in order, so that a run can be repeated

    @property
    def _keyring(self) -> Keyring:
        return self._applier.machine.keyring

    def authenticate(self, asker: Requester, rid: int, auth: list[Any] | None, welcome: Callable[[], object]) -> None:
        """Find out who it is, now or in a moment, and answer. Raises Unauthenticated, Unsupported."""
        try:
            key = parse_credential(auth)
            if key is None and self.is_required and not is_exempt(self._config, asker):
                raise Unauthenticated(KEY_REQUIRED_MESSAGE, detail={FINGERPRINT: self._fingerprint})
        except Unauthenticated as error:
            self.log_rejection(asker, error)
            raise
        if key is None:
            self._register(asker, LOCAL if self.is_required else UNRESTRICTED)
            welcome()
            return

        def enter(principal: Principal) -> None:
            self._register(asker, principal)
            if isinstance(key, Login) and not asker.is_closed:
                self._logins[asker] = key
            welcome()

        if isinstance(key, PasswordKey):
            self._authenticate_password(asker, rid, key, enter)
            return
        principal = self._resolve(key)
        if principal is not None:
            enter(principal)
            if principal is FILE_ADMIN and not asker.is_closed:
                self._admin_key_users[asker] = self._matching_admin_keys(key)[0]
            return

        def caught_up(error: TqError | None) -> None:
            run_or_send_error(asker, rid, lambda: enter(self._resolve_after_catch_up(asker, key, error)))

        self._follower_read.catch_up(caught_up)

    def _authenticate_password(
        self,
        asker: Requester,
        rid: int,
        key: PasswordKey,
        enter: Callable[[Principal], None],
        tried: bytes = b"",
        *,
        is_caught_up: bool = False,
    ) -> None:
        """tried: the hash that its secret does not have; there may be another one when this node has caught up."""
        known = self._keyring.active.get(key.name)
        hash_ = b"" if known is None else next((one for scheme, one, _ in known.secrets if scheme == "bcrypt"), b"")

        def judged(answer: bool | TqError) -> None:
            assert known is not None
            if isinstance(answer, TqError):
                asker.send_error(rid, answer)
            elif answer:
                principal = _principal_for(known, hash_)
                run_or_send_error(asker, rid, lambda: enter(principal))
            else:
                self._authenticate_password(asker, rid, key, enter, hash_, is_caught_up=is_caught_up)

        def caught_up(error: TqError | None) -> None:
            if error is None:
                self._authenticate_password(asker, rid, key, enter, tried, is_caught_up=True)
            else:
                asker.send_error(rid, _cannot_validate_error(key.name, error))

        if hash_ != tried:
            self.password_checker.check(key.secret, hash_, judged)
        elif not is_caught_up:
            self._follower_read.catch_up(caught_up)
        else:
            refusal = Unauthenticated(f"authentication failed for {key.name!r}: the name or the password is wrong")
            self.log_rejection(asker, refusal)
            asker.send_error(rid, refusal)

    def authenticate_http(self, text: str | None) -> Principal:
        """Who shows this key without a connection of ours, or none. What is applied
        here decides: such a visitor comes again."""
        if text is None:
            return UNAUTHENTICATED if self.is_required else UNRESTRICTED
        try:
            return self._resolve(api_keys.parse(text)) or UNAUTHENTICATED
        except InvalidRequest:
            return UNAUTHENTICATED

    def create_login(self, asker: Requester) -> Login | None:
        """For who has shown a key. None: nobody has, or a login itself, which would never end."""
        who, shown = asker.principal, self._admin_key_users.get(asker)
        if asker in self._logins:
            return None
        if shown is not None:
            return self._signer.sign(shown.id, shown.hash)
        return self._signer.sign(who.key, who.secret_hash) if who.key and who.secret_hash else None

    def close_expired_logins(self) -> None:
        """Part with those whose time is over."""
        for asker, login in list(self._logins.items()):
            if self._signer.has_expired(login):
                asker.close_with_error(Unauthenticated(LOGIN_EXPIRED_MESSAGE))

    def _resolve_after_catch_up(self, asker: Requester, key: ApiKey | Login, error: TqError | None) -> Principal:
        if error is not None:
            raise _cannot_validate_error(key.id, error)
        principal = self._resolve(key)
        if principal is None:
            refusal = (
                Unauthenticated(LOGIN_EXPIRED_MESSAGE)
                if isinstance(key, Login)
                else _invalid_key_error(key, self._keyring.keys.get(key.id))
            )
            self.log_rejection(asker, refusal)
            raise refusal
        return principal

    def log_rejection(self, asker: Requester, error: TqError) -> None:
        """In this node's own log: strangers must not write to that of the cluster, nor fill a disk."""
        self._unlogged_rejections += 1
        now_ms = self._clock.monotonic_ms()
        if now_ms >= self._next_log_ms:
            self._log.warning(
                "client rejected", peer=asker.peer, reason=error.message, rejected=self._unlogged_rejections
            )
            self._unlogged_rejections, self._next_log_ms = 0, now_ms + REJECTION_LOG_INTERVAL_MS

    def _resolve(self, key: ApiKey | Login) -> Principal | None:
        known = self._keyring.keys.get(key.id)
        if known is not None:
            right = [hash_ for _, hash_, _ in known.secrets if self._matches_hash(key, hash_)]
            return _principal_for(known, right[0]) if right and known.ended_ms is None else None
        return FILE_ADMIN if self._matching_admin_keys(key) else None

    def _matching_admin_keys(self, key: ApiKey | Login) -> list[ApiKey]:
        return [one for one in self._admin_keys() if one.id == key.id and self._matches_hash(key, one.hash)]

    def _matches_hash(self, key: ApiKey | Login, hash_: bytes) -> bool:
        return self._signer.is_valid(key, hash_) if isinstance(key, Login) else key.matches_hash(hash_)

    # ---- between nodes ----------------------------------------------------------------------------------

    def authenticate_relayed(self, asker: Requester, who: PrincipalId) -> None:
        """A client that is connected to another node."""
        known = self._keyring.keys.get(who)
        if who == FILE_ADMIN_ID:
            asker.principal = FILE_ADMIN
        elif who == ANONYMOUS_ID and not self.is_required:
            asker.principal = UNRESTRICTED
        elif who == LOCAL_ID:
            asker.principal = LOCAL
        elif known is None or known.ended_ms is not None:
            asker.principal = UNAUTHENTICATED
        else:
            self._register(asker, _principal_for(known, b""))

    # ---- the end of a key ---------------------------------------------------------------------------------

    def on_state_replaced(self) -> None:
        """The state is that of another node now, and any key may have ended in between."""
        self.on_keys_changed([who for who in self._requesters if who not in {*KEYLESS_IDS, FILE_ADMIN_ID}])

    def recheck_admin_keys(self) -> None:
        """Part with those whose key is in the file no more."""
        if self._admin_key_users:
            admin_keys = self._admin_keys()
            for asker, key in list(self._admin_key_users.items()):
                if not is_admin_key(key, admin_keys):
                    asker.close_with_error(
                        Unauthenticated(
                            f"API key {key.id} was removed from auth.admin_key_file. Connect with another key"
                        )
                    )

    def on_keys_changed(self, keys: Sequence[str]) -> None:
        """Part with those whose key, or the secret that they have shown, is good no more."""
        for id in keys:
            for asker in list(self._requesters.get(id, ())):
                principal = asker.principal
                if not self._is_valid(id, principal.secret_hash):
                    asker.close_with_error(
                        Unauthenticated(
                            f"API key {id} ({principal.name}) is no longer valid: it expired, or was revoked or "
                            "rotated. Connect with a current key"
                        )
                    )

    def _is_valid(self, id: str, secret: bytes) -> bool:
        known = self._keyring.keys.get(id)
        if known is None or known.ended_ms is not None:
            return False
        return not secret or secret in [hash_ for _, hash_, _ in known.secrets]

    def _register(self, asker: Requester, principal: Principal) -> None:
        asker.principal = principal
        who = principal_id(principal)
        if not asker.is_closed:
            self._requesters.setdefault(who, {})[asker] = None
            asker.on_close[self] = lambda: self._unregister(asker, who)

    def _unregister(self, asker: Requester, who: PrincipalId) -> None:
        alike = self._requesters[who]
        del alike[asker]
        if not alike:
            del self._requesters[who]
        self._admin_key_users.pop(asker, None)
        self._logins.pop(asker, None)
        self._last_used_ms[who] = self._clock.wall_ms()

    # ---- who comes ----------------------------------------------------------------------------------------

    @property
    def keyless_client_count(self) -> int:
        """Clients that are connected to this node and have shown none."""
        return sum(len(self._requesters.get(who, ())) for who in KEYLESS_IDS)

    def last_used(self) -> dict[str, int]:
        """When each key was shown last, as far as this node knows; of a connection that is there, now."""
        now_ms = self._clock.wall_ms()
        return {
            who: used_ms
            for who, used_ms in {**self._last_used_ms, **dict.fromkeys(self._requesters, now_ms)}.items()
            if who not in {*KEYLESS_IDS, FILE_ADMIN_ID}
        }

    def merge_last_used(self, used: dict[str, int]) -> None:
        """The same, of another node."""
        for id, used_ms in used.items():
            self._last_used_ms[id] = max(used_ms, self._last_used_ms.get(id, 0))


def _cannot_validate_error(key: str, error: TqError) -> BrokerUnavailable:
    why = (
        f"cannot validate API key {key}: this node has no matching key and cannot check with the leader now "
        f"({error.message})"
    )
    return BrokerUnavailable(why, retry_after=error.retry_after)


def principal_id(principal: Principal) -> PrincipalId:
    if principal is FILE_ADMIN:
        return FILE_ADMIN_ID
    return LOCAL_ID if principal is LOCAL else principal.key or ANONYMOUS_ID


def is_exempt(config: Config, asker: Requester) -> bool:
    """It needs no key, though others do."""
    return config.auth.required == "elsewhere" and asker.is_local


def parse_credential(auth: list[Any] | None) -> ApiKey | PasswordKey | Login | None:
    """Of HELLO. Raises Unauthenticated, Unsupported."""
    match auth:
        case None:
            return None
        case ["key", str(text)]:
            try:
                return passwords.parse(text) or logins.parse(text) or api_keys.parse(text)
            except InvalidRequest as error:
                raise Unauthenticated(error.message) from error
        case _:
            raise Unsupported('auth must be null or ["key", KEY]', detail={"field": "auth"})


def is_admin_key(key: ApiKey | PasswordKey | Login, admin_keys: Sequence[ApiKey]) -> bool:
    return isinstance(key, ApiKey) and True in [key.matches_hash(one.hash) for one in admin_keys]


def _has_secret(key: ApiKey, known: Key) -> bool:
    return True in [key.matches_hash(hash_) for _, hash_, _ in known.secrets]


def _principal_for(key: Key, secret: bytes) -> Principal:
    return Principal(key.name, key.id, from_names(key.permissions), QueueScope(key.queues), key.rate, secret)


def _invalid_key_error(key: ApiKey, known: Key | None) -> Unauthenticated:
    """Only who has its secret learns anything of a key."""
    if known is None or not _has_secret(key, known):
        return Unauthenticated(
            f"API key {key.id} is not valid for this cluster: it was rotated, belongs to another cluster, or was "
            "never created. Create a key with `tq keys create`"
        )
    return Unauthenticated(
        f"API key {key.id} ({known.name}) {'was revoked' if known.is_revoked else 'has expired'}. Create a new key "
        "with `tq keys create`"
    )
