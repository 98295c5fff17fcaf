"""The reference model for completion hooks: which hook applies, and which finished tasks still need theirs."""

from dataclasses import dataclass
from typing import Any
from uuid import UUID

from tq.errors import InvalidRequest, SessionLost
from tq.model.enums import FINAL_STATES, Feature
from tq.model.task_spec import Spec, encode, parse
from tq.statemachine import commands as c
lazy from tests.simulation.statemachine.model import Model, Task

FINAL_NAMES = {state.name.lower() for state in FINAL_STATES}
Route = tuple[str, str]  # (type, queue)


@dataclass
class Version:
    states: frozenset[str]
    template: bytes
    sessions: set[bytes]


@dataclass
class DueHook:
    """A hook that a task has triggered, and that is not submitted yet."""

    watched: bytes
    template: bytes
    time: int


class Hooks:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.routes: dict[Route, list[Version]] = {}  # Oldest version first
        self.declarers: set[bytes] = set()  # The sessions that have declared their hooks
        self.due: dict[bytes, DueHook] = {}
        self.used_ids: set[bytes] = set()

    # ---- declarations ------------------------------------------------------------------------------

    def declare(self, command: c.HooksDeclare) -> Any:
        session, rows = command.session, command.declarations
        if session not in self.model.sessions:
            return SessionLost("")
        is_repeated = len({type_ for type_, *_ in rows}) < len(rows)
        if is_repeated or any(not set(states) <= FINAL_NAMES or _can_drop(template) for *_, states, template in rows):
            return InvalidRequest("")
        self.declarers.add(session)
        kept = []
        for type_, queues, states, template in rows:
            for queue in queues:
                versions = self.routes[type_, queue] = [v for v in self.routes.get((type_, queue), []) if v.sessions]
                equal = [v for v in versions if (v.states, v.template) == (frozenset(states), template)]
                if not equal:
                    versions.append(Version(frozenset(states), template, set()))
                kept.append(equal[0] if equal else versions[-1])
                kept[-1].sessions.add(session)
        self._withdraw(session, kept)
        return None

    def remove(self, command: c.HooksRemove) -> int:
        return sum(self.routes.pop((command.type, queue), None) is not None for queue in command.queues)

    def on_session_end(self, session: bytes) -> None:
        self.declarers.discard(session)
        self._withdraw(session, [])

    def _withdraw(self, session: bytes, kept: list[Version]) -> None:
        for route, versions in self.routes.items():
            for version in versions:
                if not any(version is one for one in kept):
                    version.sessions.discard(session)
            self.routes[route] = [version for version in versions if version.sessions] or versions[-1:]
        self.delete_obsolete()

    def delete_obsolete(self) -> None:
        """Delete undeclared hooks if an open session shows that the code no longer has them."""
        for id, session in self.model.sessions.items():
            for (type_, queue), versions in list(self.routes.items()):
                is_served = type_ in session.types and queue in session.queues
                if (
                    is_served
                    and not versions[-1].sessions
                    and (id in self.declarers or Feature.NO_HOOKS in session.types)
                ):
                    del self.routes[type_, queue]

    def views(self) -> list[tuple[str, str, frozenset[str], int]]:
        return [
            (*route, versions[-1].states, len(versions[-1].sessions)) for route, versions in sorted(self.routes.items())
        ]

    # ---- finished tasks ----------------------------------------------------------------------------

    def watches(self, task: Task) -> bool:
        versions = self.routes.get((task.spec.type, task.spec.queue))
        if not versions or task.is_hook or task.reason in ("replaced", "unneeded"):
            return False
        return task.state.name.lower() in versions[-1].states

    def trigger(self, task: Task, *, may_be_running: bool) -> None:
        model, versions = self.model, self.routes.get((task.spec.type, task.spec.queue))
        if not self.watches(task):
            return
        time = model.time + (model.cluster_settings.lease_ms if may_be_running else 0)
        id = model.choices.hook_id(task, time)
        self.used_ids.add(id)
        self.due[id] = DueHook(task.id, versions[-1].template, time)
        task.has_children, task.is_held, task.kept_until = True, True, None

    def submit(self, id: bytes) -> None:
        due = self.due.pop(id)
        template, watched = parse(due.template), str(UUID(bytes=due.watched))
        spec = template._replace(
            id=id,
            payload=b'{"id":"%s"}' % watched.encode(),
            content_type="application/json",
            headers=tuple(sorted((*template.headers, ("tq-hook", watched)))),
            order_key=f"tq-hook:{watched}",
        )
        self.model.create(spec, encode(spec))
        task = self.model.tasks[id]
        task.is_hook, task.watched, task.expires = True, due.watched, None

    def is_needed(self, id: bytes) -> bool:
        """Return whether a hook has yet to read this task."""
        return any(hook.watched == id for hook in (*self.due.values(), *self.model.tasks.values()))


def _can_drop(template: bytes) -> bool:
    """Return whether a template has one of the generated options that could keep its hook from running."""
    spec: Spec = parse(template)
    return spec.unique is not None or spec.expires_in_ms is not None
