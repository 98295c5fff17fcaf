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
from tq.auth.passwords import Chosen
from tq.auth.permissions import Queues, named
from tq.broker.authn.login_signer import Signer
from tq.broker.authn.password_check import PasswordCheck
from tq.broker.core.context import NodeContext
from tq.broker.core.deferred_replies import attempt
from tq.broker.core.principal import ANYBODY, FILE_ADMIN, LOCAL, NOBODY, Principal
from tq.broker.core.requester import Asker
from tq.broker.replica.follower_read import CatchingUp
from tq.broker.replica.replica import Replica
from tq.config import Config
from tq.errors import BrokerUnavailable, InvalidRequest, TqError, Unauthenticated, Unsupported
from tq.protocol import messages as m
from tq.protocol.peer import FINGERPRINT, fingerprint
from tq.statemachine.access.keyring import Key, Keyring

ASKS_FOR_KEY: Final = "this cluster requires an API key. Set `api_key=`, TQ_API_KEY or TQ_API_KEY_FILE in the client"
LOGIN_ENDED: Final = "this login has expired or is no longer valid. Sign in again"
AdminKeys = Callable[[], Sequence[ApiKey]]
"""Those that ``auth.admin_key_file`` has now."""

Who = str
"""How nodes name a principal to each other: the id of its key, or one of these."""
WHO_ADMIN: Final = "file-admin"
WHO_NONE: Final = "none"
WHO_LOCAL: Final = "local"
KEYLESS: Final = frozenset({WHO_NONE, WHO_LOCAL})

KEYS_USED: Final = "keys_used"
"""In the status that nodes tell each other."""
LOG_MS: Final = 1_000
"""A line about refusals at most so often."""


def no_admin_keys() -> Sequence[ApiKey]:
    """There is no such file."""
    return ()


class Authentication:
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
        ask: Callable[[Asker, m.Message], None],
    ) -> None:
        """secrets: see ``Signer``. ask: see ``CatchingUp``."""
        clock, random = context.clock, context.random
        self.is_required = context.config.asks_for_keys
        self._config = context.config
        self.password_check = PasswordCheck(context.new_work(), clock, random)
        self._applier = replica.applier
        self._admin_keys = admin_keys
        self._catching_up = CatchingUp(replica.applier, replica.waits, ask)
        self._clock = clock
        self._log = context.log
        self._fingerprint = fingerprint(context.cluster_id)
        self._signer = Signer(context.cluster_id, secrets, clock, random)
        self._shown: dict[Asker, ApiKey] = {}  # by who came in by the file
        self._logins: dict[Asker, Login] = {}  # by who has shown one
        self._used_ms: dict[str, int] = {}  # when each key was shown last to any node; wall time
        self._refused = 0  # since that was logged
        self._log_ms = clock.monotonic_ms()
        self._askers: dict[
            str, dict[Asker, None]
        ] = {}  # by the id of their key; in order, so that a run can be repeated

    @property
    def _keyring(self) -> Keyring:
        return self._applier.machine.keyring

    def greet(self, asker: Asker, rid: int, auth: list[Any] | None, welcome: Callable[[], object]) -> None:
        """Find out who it is, now or in a moment, and answer. Raises Unauthenticated, Unsupported."""
        try:
            key = shown_key(auth)
            if key is None and self.is_required and not is_spared(self._config, asker):
                raise Unauthenticated(ASKS_FOR_KEY, detail={FINGERPRINT: self._fingerprint})
        except Unauthenticated as error:
            self.note_refusal(asker, error)
            raise
        if key is None:
            self._enter(asker, LOCAL if self.is_required else ANYBODY)
            welcome()
            return

        def enter(principal: Principal) -> None:
            self._enter(asker, principal)
            if isinstance(key, Login) and not asker.is_closed:
                self._logins[asker] = key
            welcome()

        if isinstance(key, Chosen):
            self._greet_chosen(asker, rid, key, enter)
            return
        principal = self._of(key)
        if principal is not None:
            enter(principal)
            if principal is FILE_ADMIN and not asker.is_closed:
                self._shown[asker] = self._in_file(key)[0]
            return

        def caught_up(error: TqError | None) -> None:
            attempt(asker, rid, lambda: enter(self._once_caught_up(asker, key, error)))

        self._catching_up.ask(caught_up)

    def _greet_chosen(
        self,
        asker: Asker,
        rid: int,
        key: Chosen,
        enter: Callable[[Principal], None],
        tried: bytes = b"",
        *,
        is_caught_up: bool = False,
    ) -> None:
        """tried: the hash that its secret does not have; there may be another one when this node has caught up."""
        known = self._keyring.living.get(key.name)
        hash_ = b"" if known is None else next((one for scheme, one, _ in known.secrets if scheme == "bcrypt"), b"")

        def judged(answer: bool | TqError) -> None:
            assert known is not None
            if isinstance(answer, TqError):
                asker.send_error(rid, answer)
            elif answer:
                principal = _principal(known, hash_)
                attempt(asker, rid, lambda: enter(principal))
            else:
                self._greet_chosen(asker, rid, key, enter, hash_, is_caught_up=is_caught_up)

        def caught_up(error: TqError | None) -> None:
            if error is None:
                self._greet_chosen(asker, rid, key, enter, tried, is_caught_up=True)
            else:
                asker.send_error(rid, _unsure(key.name, error))

        if hash_ != tried:
            self.password_check.check(key.secret, hash_, judged)
        elif not is_caught_up:
            self._catching_up.ask(caught_up)
        else:
            refusal = Unauthenticated(f"authentication failed for {key.name!r}: the name or the password is wrong")
            self.note_refusal(asker, refusal)
            asker.send_error(rid, refusal)

    def look(self, text: str | None) -> Principal:
        """Who shows this key without a connection of ours, or none. What is applied
        here decides: such a visitor comes again."""
        if text is None:
            return NOBODY if self.is_required else ANYBODY
        try:
            return self._of(api_keys.parse(text)) or NOBODY
        except InvalidRequest:
            return NOBODY

    def log_in(self, asker: Asker) -> Login | None:
        """For who has shown a key. None: nobody has, or a login itself, which would never end."""
        who, shown = asker.principal, self._shown.get(asker)
        if asker in self._logins:
            return None
        if shown is not None:
            return self._signer.sign(shown.id, shown.hash)
        return self._signer.sign(who.key, who.secret) if who.key and who.secret else None

    def look_at_logins(self) -> None:
        """Part with those whose time is over."""
        for asker, login in list(self._logins.items()):
            if self._signer.has_ended(login):
                asker.end(Unauthenticated(LOGIN_ENDED))

    def _once_caught_up(self, asker: Asker, key: ApiKey | Login, error: TqError | None) -> Principal:
        if error is not None:
            raise _unsure(key.id, error)
        principal = self._of(key)
        if principal is None:
            refusal = (
                Unauthenticated(LOGIN_ENDED)
                if isinstance(key, Login)
                else _refusal(key, self._keyring.keys.get(key.id))
            )
            self.note_refusal(asker, refusal)
            raise refusal
        return principal

    def note_refusal(self, asker: Asker, error: TqError) -> None:
        """In this node's own log: strangers must not write to that of the cluster, nor fill a disk."""
        self._refused += 1
        now_ms = self._clock.monotonic_ms()
        if now_ms >= self._log_ms:
            self._log.warning("client rejected", peer=asker.peer, reason=error.message, rejected=self._refused)
            self._refused, self._log_ms = 0, now_ms + LOG_MS

    def _of(self, key: ApiKey | Login) -> Principal | None:
        known = self._keyring.keys.get(key.id)
        if known is not None:
            right = [hash_ for _, hash_, _ in known.secrets if self._is_for(key, hash_)]
            return _principal(known, right[0]) if right and known.ended_ms is None else None
        return FILE_ADMIN if self._in_file(key) else None

    def _in_file(self, key: ApiKey | Login) -> list[ApiKey]:
        return [one for one in self._admin_keys() if one.id == key.id and self._is_for(key, one.hash)]

    def _is_for(self, key: ApiKey | Login, hash_: bytes) -> bool:
        return self._signer.is_good(key, hash_) if isinstance(key, Login) else key.has(hash_)

    # ---- between nodes ----------------------------------------------------------------------------------

    def enter_relayed(self, asker: Asker, who: Who) -> None:
        """A client that is connected to another node."""
        known = self._keyring.keys.get(who)
        if who == WHO_ADMIN:
            asker.principal = FILE_ADMIN
        elif who == WHO_NONE and not self.is_required:
            asker.principal = ANYBODY
        elif who == WHO_LOCAL:
            asker.principal = LOCAL
        elif known is None or known.ended_ms is not None:
            asker.principal = NOBODY
        else:
            self._enter(asker, _principal(known, b""))

    # ---- the end of a key ---------------------------------------------------------------------------------

    def begin_anew(self) -> None:
        """The state is that of another node now, and any key may have ended in between."""
        self.keys_changed([who for who in self._askers if who not in {*KEYLESS, WHO_ADMIN}])

    def look_at_file(self) -> None:
        """Part with those whose key is in the file no more."""
        if self._shown:
            admin_keys = self._admin_keys()
            for asker, key in list(self._shown.items()):
                if not is_admin(key, admin_keys):
                    asker.end(
                        Unauthenticated(
                            f"API key {key.id} was removed from auth.admin_key_file. Connect with another key"
                        )
                    )

    def keys_changed(self, keys: Sequence[str]) -> None:
        """Part with those whose key, or the secret that they have shown, is good no more."""
        for id in keys:
            for asker in list(self._askers.get(id, ())):
                principal = asker.principal
                if not self._is_good(id, principal.secret):
                    asker.end(
                        Unauthenticated(
                            f"API key {id} ({principal.name}) is no longer valid: it expired, or was revoked or "
                            "rotated. Connect with a current key"
                        )
                    )

    def _is_good(self, id: str, secret: bytes) -> bool:
        known = self._keyring.keys.get(id)
        if known is None or known.ended_ms is not None:
            return False
        return not secret or secret in [hash_ for _, hash_, _ in known.secrets]

    def _enter(self, asker: Asker, principal: Principal) -> None:
        asker.principal = principal
        who = who_is(principal)
        if not asker.is_closed:
            self._askers.setdefault(who, {})[asker] = None
            asker.on_close[self] = lambda: self._leave(asker, who)

    def _leave(self, asker: Asker, who: Who) -> None:
        alike = self._askers[who]
        del alike[asker]
        if not alike:
            del self._askers[who]
        self._shown.pop(asker, None)
        self._logins.pop(asker, None)
        self._used_ms[who] = self._clock.wall_ms()

    # ---- who comes ----------------------------------------------------------------------------------------

    @property
    def without_key(self) -> int:
        """Clients that are connected to this node and have shown none."""
        return sum(len(self._askers.get(who, ())) for who in KEYLESS)

    def used(self) -> dict[str, int]:
        """When each key was shown last, as far as this node knows; of a connection that is there, now."""
        now_ms = self._clock.wall_ms()
        return {
            who: used_ms
            for who, used_ms in {**self._used_ms, **dict.fromkeys(self._askers, now_ms)}.items()
            if who not in {*KEYLESS, WHO_ADMIN}
        }

    def used_elsewhere(self, used: dict[str, int]) -> None:
        """The same, of another node."""
        for id, used_ms in used.items():
            self._used_ms[id] = max(used_ms, self._used_ms.get(id, 0))


def _unsure(key: str, error: TqError) -> BrokerUnavailable:
    why = (
        f"cannot validate API key {key}: this node has no matching key and cannot check with the leader now "
        f"({error.message})"
    )
    return BrokerUnavailable(why, retry_after=error.retry_after)


def who_is(principal: Principal) -> Who:
    if principal is FILE_ADMIN:
        return WHO_ADMIN
    return WHO_LOCAL if principal is LOCAL else principal.key or WHO_NONE


def is_spared(config: Config, asker: Asker) -> bool:
    """It needs no key, though others do."""
    return config.auth.required == "elsewhere" and asker.is_local


def shown_key(auth: list[Any] | None) -> ApiKey | Chosen | Login | None:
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


def is_admin(key: ApiKey | Chosen | Login, admin_keys: Sequence[ApiKey]) -> bool:
    return isinstance(key, ApiKey) and True in [key.has(one.hash) for one in admin_keys]


def _has_secret(key: ApiKey, known: Key) -> bool:
    return True in [key.has(hash_) for _, hash_, _ in known.secrets]


def _principal(key: Key, secret: bytes) -> Principal:
    return Principal(key.name, key.id, named(key.permissions), Queues(key.queues), key.rate, secret)


def _refusal(key: ApiKey, known: Key | None) -> Unauthenticated:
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
