"""The reference model for manifests: which version applies, what it fills in, and which limits it keeps in force.

It covers workers without restricted API keys. ``tests/unit/statemachine/manifests`` tests the others, and the keys and
hook names that manifests add.
"""

from dataclasses import dataclass, field
from typing import Any

from tq.errors import Conflict, SessionLost
from tq.model.manifest import TaskDeclaration
from tq.model.named_limits import LimitUse
from tq.model.task_spec import Spec, parse
from tq.statemachine import commands as c
lazy from tests.simulation.statemachine.model import Model, Task

FILLED = ("queue", "priority", "retry", "timeout_ms", "deadline_ms", "expires_in_ms", "order_key", "fair_key")


@dataclass(eq=False)
class Version:
    content: object
    tasks: dict[str, TaskDeclaration]
    limits: dict[str, bool]
    rekeyed_at: dict[tuple[str, str], int]
    home: set[str]  # The declared queues that its sessions have served
    sessions: set[bytes] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.declared = list(self.tasks.values())

    def protects(self, limit: str) -> bool:
        users = [task for task in self.declared if task.has_key(limit) is not None]
        return any(task.queue in self.home for task in users or self.declared)


class Manifests:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.connected: list[Version] = []  # Both lists start with the newest.
        self.dormant: list[Version] = []

    @property
    def limits(self) -> dict[str, bool]:
        return {name: once for one in reversed(self.connected + self.dormant) for name, once in one.limits.items()}

    def of_session(self, session: bytes) -> Version | None:
        return next((version for version in self.connected if session in version.sessions), None)

    def serves(self, version: Version, queue: str) -> bool:
        return any(queue in self.model.sessions[id].queues for id in version.sessions if id in self.model.sessions)

    def declare(self, command: c.ManifestDeclare) -> Any:
        content = (command.declarations, command.limits)
        if command.session not in self.model.sessions:
            return SessionLost("")
        if own := self.of_session(command.session):
            return None if own.content == content else Conflict("")
        version = next((one for one in self.connected + self.dormant if one.content == content), None)
        if version not in self.connected:
            self.dormant = [one for one in self.dormant if one is not version]
            tasks = {row[0]: TaskDeclaration(*row) for row in command.declarations}
            history = (version.rekeyed_at, version.home) if version else ({}, set())
            version = Version(content, tasks, dict(command.limits), *history)
            self.connected.insert(0, version)
        version.sessions.add(command.session)
        version.home |= {task.queue for task in version.declared if self.serves(version, task.queue)}
        self._supersede()
        return None

    def on_session_end(self, session: bytes) -> None:
        if version := self.of_session(session):
            version.sessions.remove(session)
            if not version.sessions:
                self.connected.remove(version)
                self.dormant.insert(0, version)
                self._supersede()

    def _supersede(self) -> None:
        before = self.limits
        for old in self.dormant:
            for task in old.declared:
                was_kept = task.type in old.tasks
                for new in [one for one in self.connected if task.type in one.tasks]:
                    if new.tasks[task.type].queue == task.queue or self.serves(new, task.queue):
                        if was_kept:
                            self._inherit(old, task, new)
                        old.tasks.pop(task.type, None)
                        if any(self.serves(new, queue) for queue in old.home):
                            old.limits = {}
                        old.limits = {name: once for name, once in old.limits.items() if old.protects(name)}
        self.dormant = [version for version in self.dormant if version.tasks or (version.limits and version.home)]
        for name in before.keys() - self.limits.keys():
            self.model.named_limits.retire(name)

    def _inherit(self, old: Version, before: TaskDeclaration, new: Version) -> None:
        after = new.tasks[before.type]
        changed = {*before.keyed} & {*after.shared} | {*before.shared} & {*after.keyed}
        for name in (*after.shared, *after.keyed):
            key = before.type, name
            times = [old.rekeyed_at.get(key, 0), new.rekeyed_at.get(key, 0)]
            new.rekeyed_at[key] = self.model.time if name in changed else max(times)

    def _versions(self, spec: Spec) -> list[Version]:
        """Return the versions that have a task's type, starting with the one that applies."""
        versions = [version for version in self.connected + self.dormant if spec.type in version.tasks]

        def rank(version: Version) -> int:
            return 0 if self.serves(version, spec.queue) else 1 if version.tasks[spec.type].queue == spec.queue else 2

        return versions if spec.queue == "default" else sorted(versions, key=rank)

    def fill(self, spec: Spec) -> Spec:
        versions = self._versions(spec)
        if spec.promise or not versions or (options := versions[0].tasks[spec.type].options) is None:
            return spec
        omitted = [name for name in FILLED if getattr(spec, name) == Spec._field_defaults[name]]
        return spec._replace(**{name: getattr(parse(options), name) for name in omitted})

    def is_outdated(self, task: Task, use: LimitUse) -> bool:
        """Return whether a grant omits a use, so that its worker adds it with or without a key."""
        type_, versions = task.spec.type, self._versions(task.spec)
        same, other = ("shared", "keyed") if use.key is None else ("keyed", "shared")
        old = [version for version in versions if use.name in getattr(version.tasks[type_], same)]
        new = [version for version in versions if use.name in getattr(version.tasks[type_], other)]
        if self.of_session(task.session) not in new or versions[0] not in new:
            return False
        is_deploying = any(self.serves(version, task.spec.queue) for version in old)
        return is_deploying or any(task.created <= version.rekeyed_at.get((type_, use.name), 0) for version in new)
