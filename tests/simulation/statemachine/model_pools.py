"""The reference model for the retirement of schedules."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from tq.model.enums import FEATURES, Feature
from tq.model.task_spec import parse

if TYPE_CHECKING:
    from tests.simulation.statemachine.model import Model

Code = tuple[frozenset[str], frozenset[str], frozenset[str]]  # Task types, queues and schedule names


@dataclass
class Pool:
    names: set[str] = field(default_factory=set)
    since: int = 0
    neighbours: set[Code] = field(default_factory=set)


class Pools:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.pools: dict[Code, Pool] = {}
        self.members: dict[bytes, Code] = {}
        self.with_manifest: set[bytes] = set()

    def on_manifest(self, id: bytes) -> None:
        self.with_manifest.add(id)
        if id in self.model.crons.declarations or Feature.NO_SCHEDULES in self.model.sessions[id].types:
            self.on_declared(id)

    def on_declared(self, id: bytes) -> None:
        session, names = self.model.sessions[id], frozenset(self.model.crons.declarations.get(id, ()))
        code = frozenset(session.types) - FEATURES, frozenset(session.queues), names
        if id not in self.with_manifest:
            for pool in self.pools.values():
                pool.names -= names
            self._forget_unneeded()
        elif (previous := self.members.get(id)) != code:
            pool, is_first = self.pools.setdefault(code, Pool()), code not in self.members.values()
            pool.names, pool.since, self.members[id] = set(names), self.model.time if is_first else pool.since, code
            self._on_left(previous)
            if is_first:
                self._retire()

    def on_session_end(self, id: bytes) -> None:
        self.with_manifest.discard(id)
        self._on_left(self.members.pop(id, None))

    def _on_left(self, code: Code | None) -> None:
        if code is None or code in self.members.values():
            return
        pool, now = self.pools[code], self.model.time
        for other_code in set(self.members.values()):
            other = self.pools[other_code]
            is_peer = abs(other.since - pool.since) < 30_000 and now - max(other.since, pool.since) > 300_000
            if is_peer or other.since <= min(pool.since, now - 1):
                pool.neighbours.add(other_code)
            if is_peer and other.names:
                other.neighbours.add(code)
        self._retire()

    def _retire(self) -> None:
        crons, connected = self.model.crons.crons, set(self.members.values())
        declared = {name for names in self.model.crons.declarations.values() for name in names}
        for (types, _queues, _names), pool in [item for item in self.pools.items() if item[0] not in connected]:
            active = (pool.names & crons.keys()) - declared
            tasks = {name: parse(crons[name]["plan"]["task"]) for name in active if self._is_from_code(name)}
            others = types - {task.type for task in tasks.values()}
            for name, task in tasks.items():
                for code in connected:
                    is_twin = any(
                        crons[name]["plan"] == crons[each]["plan"] for each in self.pools[code].names & crons.keys()
                    )
                    has_code = task.queue in code[1] and (task.type in code[0] or (others and others <= code[0]))
                    if has_code and (is_twin or code not in pool.neighbours):
                        crons[name]["retired"] = self.model.time
            pool.names = set(filter(self._is_from_code, tasks))
        self._forget_unneeded()

    def _is_from_code(self, name: str) -> bool:
        cron = self.model.crons.crons[name]
        return not cron["by_hand"] and cron["retired"] is None

    def _forget_unneeded(self) -> None:
        self.pools = {code: pool for code, pool in self.pools.items() if pool.names or code in self.members.values()}
