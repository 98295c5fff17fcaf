"""The reference model for the retirement of schedules."""

from typing import NamedTuple

from tq.errors import SessionLost
from tq.model.enums import FEATURES, Feature
from tq.model.task_spec import parse
from tq.statemachine import commands as c
lazy from tests.simulation.statemachine.model import Model


class Code(NamedTuple):
    app: str
    types: frozenset[str]
    queues: frozenset[str]
    names: frozenset[str]

    def is_same_app(self, other: Code) -> bool:
        return len({self.app, other.app} - {""}) < 2 and bool(self.types & other.types)


class Pools:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.pools: dict[Code, set[str]] = {}  # The schedules that each pool's replacement would retire
        self.members: dict[bytes, Code] = {}
        self.apps: dict[bytes, str] = {}
        self.with_manifest: set[bytes] = set()

    def on_app(self, command: c.AppDeclare) -> SessionLost | None:
        if command.session not in self.model.sessions:
            return SessionLost("")
        self.apps[command.session] = command.name
        return None

    def on_manifest(self, id: bytes) -> None:
        self.with_manifest.add(id)
        if id in self.model.crons.declarations or Feature.NO_SCHEDULES in self.model.sessions[id].types:
            self.on_declared(id)

    def on_declared(self, id: bytes) -> None:
        code = self._code_of(id)
        if id not in self.with_manifest:
            for names in self.pools.values():
                names -= code.names
            self._forget_unneeded()
        elif (previous := self.members.get(id)) != code:
            is_first = code not in self.members.values()
            self.pools[code], self.members[id] = set(code.names), code
            self._on_left(previous)
            if is_first:
                self._retire()

    def on_session_end(self, id: bytes) -> None:
        self.with_manifest.discard(id)
        self.apps.pop(id, None)
        self._on_left(self.members.pop(id, None))

    def revive(self, id: bytes) -> None:
        code, crons = self._code_of(id), self.model.crons.crons
        for name in code.names & crons.keys() if id in self.with_manifest else ():
            crons[name]["retired"] = None  # The leader skips the runs that a rival has covered.

    def has_twin_run(self, name: str, time: int) -> bool:
        cron = self.model.crons.crons[name]
        rivals = self._rivals({code: names for code, names in self.pools.items() if name in names})
        return not cron["by_hand"] and any((each["plan"], each["last_ms"]) == (cron["plan"], time) for each in rivals)

    def _code_of(self, id: bytes) -> Code:
        session, names = self.model.sessions[id], frozenset(self.model.crons.declarations.get(id, ()))
        return Code(self.apps.get(id, ""), frozenset(session.types) - FEATURES, frozenset(session.queues), names)

    def _rivals(self, own: dict[Code, set[str]]) -> list[dict]:
        pairs = [(code, each) for code in self.pools for each in own if code.app and each.app]
        names = {name for code, each in pairs if code.is_same_app(each) for name in self.pools[code]}
        return [cron for name, cron in self.model.crons.crons.items() if name in names.difference(*own.values())]

    def _on_left(self, code: Code | None) -> None:
        if code is not None and code not in self.members.values():
            self._retire()

    def _retire(self) -> None:
        crons, connected = self.model.crons.crons, set(self.members.values())
        declared = {name for names in self.model.crons.declarations.values() for name in names}
        for old in self.pools.keys() - connected:
            orphans = set(filter(self._is_from_code, (self.pools[old] & crons.keys()) - declared))
            for name in orphans:
                queues = {*old.queues, parse(crons[name]["plan"]["task"]).queue}
                if any(new.is_same_app(old) and queues & new.queues for new in connected):
                    crons[name]["retired"] = self.model.time
            self.pools[old] = set(filter(self._is_from_code, orphans))
        self._forget_unneeded()

    def _is_from_code(self, name: str) -> bool:
        cron = self.model.crons.crons[name]
        return not cron["by_hand"] and cron["retired"] is None

    def _forget_unneeded(self) -> None:
        self.pools = {code: names for code, names in self.pools.items() if names or code in self.members.values()}
