"""The workers that have recently stopped without a graceful shutdown. Only the leader's memory holds them."""

from typing import Final, NamedTuple

from tq.broker.leader.leases import LeaseTable, WorkerSession
from tq.model.enums import Feature
from tq.model.status import LostWorker
from tq.system import Clock

REPORT_MS: Final = 15 * 60_000
RECONNECT_MS: Final = 2_000
"""How long a worker may be without a connection, for example because the node that relayed its requests has stopped."""
WORKERS_MAX: Final = 100


class _Loss(NamedTuple):
    worker: WorkerSession
    seen_ms: int
    running: int


class LostWorkers:
    """Lists the workers whose connections have closed, or that stayed silent until a lease or session expired."""

    def __init__(self, leases: LeaseTable, clock: Clock) -> None:
        self._leases = leases
        self._clock = clock
        self._losses: dict[bytes, _Loss] = {}

    def record(self, session: bytes) -> None:
        """Record that a silent worker is about to lose a lease or its session."""
        worker, known = self._leases.sessions[session], self._losses.get(session)
        if known is None or known.seen_ms != worker.last_seen_wall_ms:
            self._losses[session] = self._describe(session, worker)
            if len(self._losses) > WORKERS_MAX:
                del self._losses[next(iter(self._losses))]

    def is_disconnected(self, worker: WorkerSession) -> bool:
        """Return whether a worker has lost its connections to this leader, and has not reconnected."""
        has_connected = worker.main_connection is not None or worker.heartbeat_connection is not None
        return has_connected and self.is_unconnected(worker)

    def is_unconnected(self, worker: WorkerSession) -> bool:
        """Return whether a worker is disconnected, or has not connected since this node became the leader."""
        return worker.is_gone and self._clock.wall_ms() - worker.last_seen_wall_ms >= RECONNECT_MS

    def list_recent(self) -> list[LostWorker]:
        """Return the latest losses first. A worker whose session has made contact again is not lost."""
        sessions, cutoff_ms = self._leases.sessions.items(), self._clock.wall_ms() - REPORT_MS
        losses = {id: self._describe(id, worker) for id, worker in sessions if self.is_disconnected(worker)}
        losses |= {id: loss for id, loss in self._losses.items() if loss.seen_ms == loss.worker.last_seen_wall_ms}
        recent = [loss for loss in losses.values() if loss.seen_ms > cutoff_ms and _is_unexpected(loss)]
        recent.sort(key=lambda loss: -loss.seen_ms)
        return [
            {"name": loss.worker.name, "heard_ms": loss.seen_ms, "running": loss.running}
            for loss in recent[:WORKERS_MAX]
        ]

    def _describe(self, session: bytes, worker: WorkerSession) -> _Loss:
        return _Loss(worker, worker.last_seen_wall_ms, self._leases.lease_counts().get(session, 0))


def _is_unexpected(loss: _Loss) -> bool:
    """Return whether a loss is worth reporting. Idle embedded and HTTP workers often end without a shutdown."""
    worker = loss.worker
    always_shuts_down = Feature.TIMEOUTS in worker.types and not worker.stats.get("embedded")
    return not worker.is_draining and (always_shuts_down or loss.running > 0)
