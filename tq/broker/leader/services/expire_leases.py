"""Leader only: propose the end of leases that ran out and of sessions that fell silent.

What is lost that way is a crash of its task, which may have brought the worker down. Not so if the worker drains: it
was stopped by somebody, who may have waited less than its tasks take. Those go back as if it had given them back.
"""

from __future__ import annotations

from tq import limits
from tq.broker.core.periodic import Propose
from tq.broker.leader.lease_holders import release_command
from tq.broker.leader.leases import LeaseTable
from tq.broker.replica.replica import Replica
from tq.errors import Backpressure, NotLeader
from tq.statemachine.commands import LeasesExpire, SessionClose, SessionsEnd

LEASES_PER_COMMAND = 500
ITEM_BYTES = 32


class LeaseExpiryService:
    def __init__(self, leases: LeaseTable, propose: Propose) -> None:
        self._leases = leases
        self._propose = propose

    def run_once(self) -> None:
        try:
            self._expire_sessions()
            self._expire_leases()
        except (Backpressure, NotLeader):
            return  # overloaded: what was not proposed is due at the next look, or shows life before that

    def _expire_sessions(self) -> None:
        """As many as one entry holds."""
        leases = self._leases
        silent = leases.expired_sessions(limits.ENTRY_OPERATIONS_MAX)
        draining = [session for session in silent if leases.sessions[session].is_draining]
        lost = [session for session in silent if not leases.sessions[session].is_draining]
        if lost:
            weight = sum(map(leases.session_weight, lost))
            self._propose(SessionsEnd(lost), weight, len(lost) * ITEM_BYTES, _ignore_result)
            leases.mark_ending(sessions=lost)
        for session in draining:
            self._propose(SessionClose(session), leases.session_weight(session), ITEM_BYTES, _ignore_result)
            leases.mark_ending(sessions=[session])

    def _expire_leases(self) -> None:
        """Of sessions that live on."""
        leases = self._leases
        lost: list[list[object]] = []
        draining: dict[bytes, list[list[object]]] = {}
        for lease in leases.expired_leases(LEASES_PER_COMMAND):
            session = leases.draining_session(lease)
            (lost if session is None else draining.setdefault(session, [])).append(lease)
        if lost:
            self._propose(LeasesExpire(lost), len(lost), len(lost) * ITEM_BYTES, _ignore_result)
            leases.mark_ending(lost)
        for session, held in draining.items():
            self._propose(release_command(session, held), len(held), len(held) * ITEM_BYTES, _ignore_result)
            leases.mark_ending(held)


class SessionRevoker:
    """Sessions of workers whose key has ended are closed, as by the workers themselves: what they hold goes back, and
    nothing is counted."""

    def __init__(self, replica: Replica, leases: LeaseTable, propose: Propose) -> None:
        self._replica = replica
        self._leases = leases
        self._propose = propose
        self._needs_check = True  # a new leader does not know what its predecessor has left

    def on_keys_changed(self) -> None:
        self._needs_check = True

    def run_once(self) -> None:
        """What is lost with an entry, or finds no room, is proposed by a later look."""
        if not self._needs_check:
            return
        keys = self._replica.machine.keyring.keys
        ended = [
            session
            for session, life in self._leases.sessions.items()
            if life.key is not None and (life.key not in keys or keys[life.key].ended_ms is not None)
        ]
        self._needs_check = bool(ended)
        for session in ended[: limits.PROPOSER_QUEUE_COMMANDS_MAX // 100]:
            weight = self._leases.session_weight(session)
            try:
                self._propose(SessionClose(session), weight, ITEM_BYTES, _ignore_result)
            except (Backpressure, NotLeader):
                return


def _ignore_result(_answer: object, _index: int) -> None:
    """What came of it is in the effects of the entry; if it was lost, the next look proposes again."""
