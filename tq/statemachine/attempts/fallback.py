"""Divides the lanes between regular workers and *fallback workers*, which run another release of the app.

No version identifies code. A replay decides whether code fits a task, and the operator states which worker is the
exception. A fallback worker claims only these tasks:

- Those that were *handed over*, because the current code could not replay them (``durable/handover.py``). They have
  their own lanes, from which regular workers claim only while no fallback worker has the type and the queue. No task
  is therefore moved when a worker connects or leaves.
- Those of the types that the current code has *withdrawn*. No regular session has such a type, and the manifests show
  that a deploy has removed it. An outage of the regular workers therefore withdraws nothing. A type also counts as
  withdrawn if a deploy has moved it out of all the fallback worker's queues.

Two fallback workers can run different releases. A task that one of them cannot replay therefore gets a *route*, which
leads to the next one in the order of the session IDs. Beyond ``ROUTES`` workers, several share a route:
those with the same result types, unless they all have them. If that leaves too many groups, only the task's own result
type counts. A route can then lead a parent or child to the release that it needs (``durable/result_types.py``).

A deploy that keeps no type at all looks like an outage of an app that shares its queue with another app. A fallback
worker then takes only the tasks that continue earlier work: those with steps, and those with inputs, which include all
compensations. It therefore starts no new work that the current code might run. The same applies to the types of a pool
whose queues no other code serves, because that pool may only be restarting.

A fallback session has no manifest, schedules, hooks or batch rules, and only offers its limits
(``limits/limit_changes.py``). It therefore neither changes nor retires a declaration.
"""

from collections.abc import Callable, Container, Iterable, Mapping
from functools import cached_property
from itertools import chain
from typing import Final

import attrs

from tq.statemachine.attempts.feature_queues import (
    HANDED_OVER,
    NEEDS_INPUTS,
    NEEDS_LIMITS,
    NEEDS_STEPS,
    ROUTES,
    route_of,
    type_of,
)
from tq.statemachine.attempts.ready_index import ReadyIndex
from tq.statemachine.attempts.session_state import Session
from tq.statemachine.limits.gated_lanes import LaneIndex
from tq.statemachine.log_formats import ROLLBACKS_FORMAT
from tq.statemachine.manifests.manifest_index import ManifestIndex
from tq.statemachine.queues.interning import NameTable

HANDOVERS_MAX: Final = 8
"""The number of consecutive handovers after which a task pauses."""


@attrs.frozen
class FallbackWorker:
    """The task types and queues of a fallback session.

    Attributes:
        withdrawn: The types that the current code lacks, or has moved out of these queues.
        maybe_withdrawn: The types whose removal looks like an outage.
        result_hashes: The hash of each type's result type, if the worker has declared them.
    """

    types: frozenset[str]
    queues: frozenset[str]
    withdrawn: frozenset[str]
    maybe_withdrawn: frozenset[str]
    result_hashes: Mapping[str, str]

    @cached_property
    def all_hashes(self) -> str:
        return "".join(sorted(self.result_hashes.values()))

    def serves(self, queue: str, type_: str) -> bool:
        return queue in self.queues and type_ in self.types


class FallbackIndex:
    """The open fallback sessions, as a cache of the sessions and manifests.

    Attributes:
        workers: The fallback workers by session. A change replaces the dictionary, so the leader can detect it.
    """

    def __init__(self, queues: NameTable, types: NameTable, ready_index: ReadyIndex, gated_lanes: LaneIndex) -> None:
        self.workers: dict[bytes, FallbackWorker] = {}
        self._queues = queues
        self._types = types
        self._ready_index = ready_index
        self._gated_lanes = gated_lanes

    def refresh(self, sessions: Mapping[bytes, Session], manifests: ManifestIndex, state_format: int) -> None:
        """Recompute the index after a session, a manifest or the format has changed."""
        fallbacks = [session for session in sessions.values() if session.is_fallback]
        regular = [session for session in sessions.values() if not session.is_fallback] if fallbacks else []
        current_types = set[str]().union(*[session.types for session in regular])
        workers = {
            session.id: _describe(session, regular, current_types, manifests, state_format) for session in fallbacks
        }
        if workers != self.workers:
            self.workers = workers

    def list_serving(self, queue: str, type_: str) -> list[bytes]:
        """Return the fallback sessions that have this queue and task type, in the order that defines their routes."""
        return sorted([id for id, worker in self.workers.items() if worker.serves(queue, type_)])

    def _list_routes(self, queue: str, type_: str) -> list[list[bytes]]:
        """Return the fallback sessions of each route, beginning with route 1."""
        serving = self.list_serving(queue, type_)
        sharing = {id: self.workers[id] for id in serving} if len(serving) > ROUTES else {}
        has_few_releases = len({worker.all_hashes for worker in sharing.values()}) <= ROUTES
        by_result: dict[str | None, list[bytes]] = {}
        for id, worker in sharing.items():
            by_result.setdefault(worker.all_hashes if has_few_releases else worker.result_hashes.get(type_), []).append(
                id
            )
        units = list(by_result.values()) if len(by_result) > 1 else [[id] for id in serving]
        return [list(chain(*units[start::ROUTES])) for start in range(min(len(units), ROUTES))]

    def find_result_route(
        self, session: bytes, queue: str, type_: str, fits: Callable[[Mapping[str, str]], bool]
    ) -> int | None:
        """Return a route that leads away from ``session``, to a worker whose result hashes satisfy ``fits``."""
        for route, ids in enumerate(self._list_routes(queue, type_), 1):
            if session not in ids and any(fits(self.workers[id].result_hashes) for id in ids):
                return route
        return None

    def choose_route(self, session: bytes, queue: str, type_: str, handovers: int) -> int | None:
        """Return the route of a task that a session could not replay, or None if no fallback worker is left to try."""
        serving = self.list_serving(queue, type_)
        if session not in serving:
            return 0 if serving and handovers < HANDOVERS_MAX else None
        if max(1, handovers) >= min(len(serving), HANDOVERS_MAX):
            return None
        routes = self._list_routes(queue, type_)
        return next(route for route, ids in enumerate(routes, 1) if session in ids) % len(routes) + 1

    def may_claim(self, session: bytes, queue: str, type_: str, lane: int) -> bool:
        """Return whether a session that has a lane's type and features may claim from it."""
        worker = self.workers.get(session)
        if worker is None:
            return not (lane & HANDED_OVER and self.list_serving(queue, type_))
        if route := route_of(lane):
            routes = self._list_routes(queue, type_)
            return bool(routes) and session in routes[(route - 1) % len(routes)]
        if lane & HANDED_OVER or type_ in worker.withdrawn:
            return True
        return bool(lane & (NEEDS_STEPS | NEEDS_INPUTS)) and type_ in worker.maybe_withdrawn

    def may_claim_lane(self, session: bytes, queue: int, lane: int) -> bool:
        """Like ``may_claim``, given the numbers of a queue and of an ordinary lane."""
        return self.may_claim(session, self._queues.names[queue], self._types.names[type_of(lane)], lane)

    def is_reserved(self, queue: str, type_: str, lane: int) -> bool:
        """Return whether a lane's tasks go to a fallback worker."""
        return any(
            worker.serves(queue, type_) and self.may_claim(id, queue, type_, lane)
            for id, worker in self.workers.items()
        )

    def select_lanes(self, session: bytes, queues: Iterable[int], lanes: Container[int]) -> set[int]:
        """Return those of a session's ordinary ``lanes`` that have tasks for it in one of these queues.

        A claim uses one set of lanes for all its queues. If a fallback worker serves only some of them, a regular
        worker can therefore receive one of its tasks, which is then handed over again.
        """
        selected: set[int] = set()
        for queue in queues:
            ordinary = (lane for lane in self._ready_index.lanes_by_queue.get(queue, ()) if not lane & NEEDS_LIMITS)
            bases = (lane.base for lane in self._gated_lanes.by_queue.get(queue, {}).values())
            selected.update(
                lane for lane in chain(ordinary, bases) if lane in lanes and self.may_claim_lane(session, queue, lane)
            )
        return selected


def _describe(
    session: Session, regular: list[Session], current_types: set[str], manifests: ManifestIndex, state_format: int
) -> FallbackWorker:
    types = session.task_types(state_format)
    versions = [version for version in manifests.versions.values() if not types.isdisjoint(version.declared)]
    # A version that a deploy has replaced keeps only the types that its successor lacks.
    current = [version for version in versions if len(version.tasks) == len(version.declared)]
    absent = types - current_types
    withdrawn = absent.difference(*[version.declared for version in current]) if versions else frozenset()
    served_queues = {queue for version in manifests.versions.values() for queue in version.queues}
    maybe_withdrawn = {
        type_
        for version in current
        if current_types.isdisjoint(version.declared) and version.declared.keys() == types
        for type_, task in version.declared.items()
        if task.queue in served_queues
    }
    if state_format >= ROLLBACKS_FORMAT:
        taken_over = served_queues.union(*[version.home for version in current])
        absent_pools = [version for version in versions if version not in current and not version.yields_to(taken_over)]
        uncertain = withdrawn.intersection([type_ for version in absent_pools for type_ in version.tasks])
        withdrawn, maybe_withdrawn = withdrawn - uncertain, maybe_withdrawn | uncertain
    queues = frozenset(session.queues)
    # A claim uses one set of lanes for all its queues, so a type that remains in one of them has not moved.
    served_here = set[str]().union(*[other.types for other in regular if not queues.isdisjoint(other.queues)])
    moved = {type_ for type_ in types - served_here if _has_left(type_, queues, manifests)}
    return FallbackWorker(types, queues, withdrawn | moved, frozenset(maybe_withdrawn), session.result_hashes)


def _has_left(type_: str, queues: frozenset[str], manifests: ManifestIndex) -> bool:
    """Return whether an earlier version with this type declares all these queues, and the newest one declares none."""
    versions = manifests.by_type.get(type_, [])
    was_here = any(queues <= version.declared_queues for version in versions[1:])
    return was_here and queues.isdisjoint(versions[0].declared_queues)
