"""The base class for workers whose attempts each consist of a sequence of requests."""

from collections.abc import Callable, Sequence
from typing import Any, Final

import attrs

from tq.errors import from_wire
from tq.model.enums import Feature, Outcome
from tq.protocol import messages as m
from tq.protocol.grants import GrantRow, decode_grants
from tq.sim.workload.actor import Actor
from tq.sim.workload.shared import Workload

HEARTBEAT_MS: Final = 800
CLAIM_WAIT_MS: Final = 1_000


@attrs.define
class Run:
    """An attempt in progress. It sends one request at a time, and resends it until it has a response.

    Attributes:
        request: The function that receives the successful reply, the message class and its fields.
    """

    id: bytes
    fence: int
    request: tuple[Callable[[Any], None], type[m.Message], tuple[Any, ...]] | None = attrs.field(
        default=None, kw_only=True
    )
    is_in_flight: bool = attrs.field(default=False, kw_only=True)


class SessionWorker[R: Run](Actor):
    """A worker that keeps a session, claims tasks and sends the requests of its runs.

    Attributes:
        runs: The attempts by fencing token. Deleting one abandons it, so that its lease expires.
    """

    def __init__(
        self,
        workload: Workload,
        name: str,
        types: Sequence[str],
        queues: Sequence[str],
        slots: int,
        **declarations: Any,
    ) -> None:
        """``declarations`` are further fields of the registration."""
        super().__init__(workload, name)
        self.session, self._is_registered = self.random.bytes(16), False
        self.runs: dict[int, R] = {}
        self._declarations = declarations
        features = [feature for feature in Feature if feature is not Feature.NO_HOOKS or "hooks" not in declarations]
        self._types, self._queues, self._slots = [*types, *features], list(queues), slots
        self._claim_number, self._is_claiming = 1, False
        self._next_heartbeat_ms = 0

    def on_grants(self, grants: list[GrantRow]) -> None:
        """Add a run with its first request for each grant of one claim."""
        raise NotImplementedError

    def choose_free_slots(self) -> int | None:
        """Return how many tasks of the next claim are not prefetched, or None for all."""
        return None

    def report(self, run: R, outcome: Outcome, body: Any) -> None:
        """Make the outcome a run's last request."""

        def on_reply(_reply: m.ResultReply) -> None:
            del self.runs[run.fence]

        run.request = (on_reply, m.TaskResult, (self.session, [[run.id, run.fence, int(outcome), body]]))

    def redeploy(self, **declarations: Any) -> None:
        """Close the session, abandon its runs, and register again with changed declarations."""
        if self._is_registered:
            self.request(lambda _reply: None, m.DeregisterWorker, self.session)
            self.session, self._is_registered = self.random.bytes(16), False
            self._declarations |= declarations

    def act(self) -> None:
        if not self._is_registered:
            if not self.in_flight:
                message = m.RegisterWorker(0, self.session, self.name, self._types, self._queues, **self._declarations)
                _rid, *fields = attrs.astuple(message, recurse=False)
                self.request(self._on_register, m.RegisterWorker, *fields)
            return
        if self.workload.now_ms >= self._next_heartbeat_ms:
            self._next_heartbeat_ms = self.workload.now_ms + HEARTBEAT_MS
            leases = [[run.id, fence] for fence, run in self.runs.items()]
            self.request(self._check_session, m.Heartbeat, self.session, leases)
        if not self._is_claiming and len(self.runs) < self._slots:
            self._is_claiming = True
            fields = [self.session, self._claim_number, [], self._slots, CLAIM_WAIT_MS, self.choose_free_slots()]
            self.request(self._on_claim, m.ClaimTask, *fields)
        for run in [run for run in self.runs.values() if not run.is_in_flight]:
            self._send(run)

    def on_disconnect(self) -> None:
        self._is_claiming = False
        for run in self.runs.values():
            run.is_in_flight = False

    def _on_register(self, reply: Any) -> None:
        self._is_registered = isinstance(reply, m.RegisterReply)

    def _check_session(self, reply: Any) -> None:
        if self._is_registered and isinstance(reply, m.ErrorReply) and from_wire(reply.error).code == "SESSION_LOST":
            self.session, self._is_registered = self.random.bytes(16), False

    def _on_claim(self, reply: Any) -> None:
        self._is_claiming = False
        self._check_session(reply)
        if isinstance(reply, m.ClaimReply):
            self._claim_number += 1
            self.on_grants(decode_grants(reply.grants))

    def _send(self, run: R) -> None:
        assert run.request is not None
        on_success, kind, fields = run.request

        def on_reply(reply: Any) -> None:
            run.is_in_flight = False
            if not isinstance(reply, m.ErrorReply):
                on_success(reply)
            elif not from_wire(reply.error).retryable:
                del self.runs[run.fence]

        run.is_in_flight = True
        self.request(on_reply, kind, *fields)
