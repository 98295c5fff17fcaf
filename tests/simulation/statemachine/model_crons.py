"""The reference model for schedules and the sessions that declare them."""

import json
from hashlib import blake2b
from typing import Any

from tests.simulation.statemachine.model_fallbacks import ARGUMENT_ERROR
from tests.simulation.statemachine.model_pools import Pools
from tq import limits
from tq.errors import InvalidRequest, InvalidState, NotFound, SessionLost, TqError, from_wire
from tq.model.enums import FINAL_STATES, State, SubmitOutcome
from tq.model.task_spec import ON_DONE, encode, parse
from tq.statemachine import commands as c
from tq.statemachine.schedules import crons
from tq.store.txn import ReadTxn
lazy from tests.simulation.statemachine.model import Model, Task

DEFAULTS = {
    "zone": "UTC",
    "start_ms": None,
    "end_ms": None,
    "misfire": "once",
    "grace_ms": 60_000,
    "overlap": "skip",
    "jitter_ms": 0,
}


OVERLAPS = ("skip", "queue", "cancel", "allow")


class Crons:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.crons: dict[str, dict[str, Any]] = {}
        self.declarations: dict[bytes, dict[str, str]] = {}  # Session -> name -> plan text
        self.declaration_order: dict[tuple[str, str], int] = {}  # The order in which the current plans were declared
        self.declaration_count = 0
        self.removed_runs: dict[str, list[bytes]] = {}
        self.pools = Pools(model)

    def timers(self) -> list[tuple[int | None, bytes]]:
        entries = [(cron["next"], name) for name, cron in self.crons.items() if is_active(cron)]
        return [(next_, blake2b(name.encode(), digest_size=16).digest()) for next_, name in entries]

    # ---- changes -----------------------------------------------------------------------------------

    def _is_invalid(self, name: object, plan: dict[str, Any]) -> bool:
        task = parse(plan["task"])
        only_once = task.idempotency_key or task.not_before_ms or task.depends_on
        waits_twice = task.debounce and (plan["overlap"] in ("queue", "cancel") or plan["jitter_ms"])
        return str(name) != str(name).strip() or plan["overlap"] not in OVERLAPS or bool(only_once or waits_twice)

    def change(self, name: str, plan: dict[str, Any], by_hand: bool) -> None:
        now, index = self.model.time, self.model.index
        existing = self.crons.get(name)
        if existing is None:
            self.crons[name] = {
                "plan": plan,
                "by_hand": by_hand,
                "revision": index,
                "next": now,
                "aimed": False,
                "paused": None,
                "last": None,
                "live": self.removed_runs.pop(name, []),
                "retired": None,
                "was_refused": False,
                "last_ms": None,
                "runs": 0,
                "skipped": 0,
                "missed": 0,
            }
        elif existing["retired"] is not None:
            existing |= {"plan": plan, "by_hand": by_hand, "revision": index, "next": now, "aimed": False}
            existing["retired"] = None
        elif (existing["plan"], existing["by_hand"]) != (plan, by_hand):
            from_ = now if existing["next"] is None else min(now, existing["next"] - existing["aimed"])
            existing |= {"plan": plan, "by_hand": by_hand, "revision": index, "next": from_, "aimed": False}

    def set(self, command: c.CronSet) -> Any:
        plan = DEFAULTS | command.plan
        saved = self.model._saved_response(command.operation, "cron set")
        if saved is not None:
            return saved
        if self._is_invalid(command.name, plan):
            return InvalidRequest("")
        self.change(command.name, plan, True)
        return self.model.run_once(command.operation, "cron set", lambda: True)

    def update_once(self, operation: bytes, kind: str, name: str, do: Any) -> Any:
        saved = self.model._saved_response(operation, kind)
        if saved is not None:
            return saved
        answer = do(self.crons[name]) if name in self.crons else NotFound("")
        return answer if isinstance(answer, TqError) else self.model.run_once(operation, kind, lambda: True)

    def remove(self, command: c.CronRemove) -> Any:
        def do(cron: dict[str, Any]) -> None:
            self.removed_runs[command.name] = self.unfinished_runs(cron)
            del self.crons[command.name]

        return self.update_once(command.operation, "cron remove", command.name, do)

    def pause(self, command: c.CronPause) -> Any:
        def do(cron: dict[str, Any]) -> None:
            now = self.model.time
            if command.is_paused:
                cron["paused"] = (command.by, (cron["paused"] or [None, now])[1], command.reason)
            elif not is_active(cron):
                cron["retired"] = None
                cron |= {"paused": None, "revision": self.model.index, "next": now, "aimed": False}

        return self.update_once(command.operation, "cron pause", command.name, do)

    # ---- runs --------------------------------------------------------------------------------------

    def submit(self, name: str, cron: dict[str, Any], id: bytes, time: int, behind: list[bytes]) -> TqError | None:
        spec = parse(cron["plan"]["task"])
        headers = dict(spec.headers) | {"tq-cron": name, "tq-scheduled-at": str(time)}
        late = int.from_bytes(id[8:], "big") % (cron["plan"]["jitter_ms"] + 1)
        live = [*self.unfinished_runs(cron), id]
        raw = encode(
            spec._replace(
                id=id,
                headers=tuple(sorted(headers.items())),
                delay_ms=spec.delay_ms + late,
                depends_on=tuple(sorted((one, ON_DONE) for one in behind)),
            )
        )
        item = self.model.submit(c.Submit([raw]))[0]
        outcome = SubmitOutcome.CREATED if item == 0 else item[0]
        if outcome == SubmitOutcome.CREATED:
            cron |= {"last": id, "live": live, "was_refused": False, "last_ms": time, "runs": cron["runs"] + 1}
            return None
        if outcome == SubmitOutcome.DUPLICATE:
            cron["skipped"] += 1
            return InvalidState("")
        cron |= {"was_refused": True, "last_ms": time}
        error = item[3]
        return error if isinstance(error, TqError) else from_wire(error)

    def unfinished_runs(self, cron: dict[str, Any]) -> list[bytes]:
        tasks, overrunning = self.model.tasks, {overrun.spec.id for overrun in self.model.overruns}
        return [id for id in cron["live"] if id in tasks and (tasks[id].state not in FINAL_STATES or id in overrunning)]

    def is_queued(self, id: bytes) -> bool:
        task = self.model.tasks[id]
        is_waiting = task.state is State.WAITING and task.reason not in ("asleep", "diverged", "cleanup")
        return is_waiting or bool(task.successor_wait and not task.fence)

    def blocks_next_run(self, task: Task, due: int) -> bool:
        """Return whether a run's retry of the default policy at this time would block the next run."""
        cron = self.crons.get(dict(task.spec.headers).get("tq-cron", ""))
        if cron is None or task.spec.id not in cron["live"] or not (is_active(cron) and cron["aimed"]):
            return False
        overlap, holds_key = cron["plan"]["overlap"], task.spec.unique is not None and task.spec.unique_ms is None
        has_progress = (task.checkpoint and task.checkpoint[0] == task.fence) or (task.has_steps and task.attempt == 1)
        if not task.has_default_policy or has_progress or task.undos or task.unwinding or cron["next"] is None:
            return False
        return due >= cron["next"] and (overlap in ("skip", "queue") or (overlap == "allow" and holds_key))

    def is_stranded(self, task: Task, cron: dict[str, Any]) -> bool:
        """Return whether a run of an earlier definition blocks the due one, although no worker can run it."""
        spec, due, overlap = task.spec, self.model.manifests.fill(parse(cron["plan"]["task"])), cron["plan"]["overlap"]
        holds_key = spec.unique and due.unique and spec.unique[0] == due.unique[0] and spec.unique_ms is None
        has_work = task.has_steps or task.checkpoint or task.handovers or task.first_spec or task.unwinding
        is_blocking = overlap in ("skip", "queue") or (overlap == "allow" and holds_key)
        if task.state not in (State.PENDING, State.SCHEDULED) or has_work or not is_blocking:
            return False
        has_moved = (spec.type, spec.queue) != (due.type, due.queue)
        sessions = self.model.sessions.items()
        serving = [id for id, each in sessions if spec.type in each.types and spec.queue in each.queues]
        if task.snooze_error == (task.fence, ARGUMENT_ERROR):
            was_handed_over = "paused" in [what for _fence, _attempt, what in task.history if what != "stale"][-2:]
            if any(map(self.model.fallbacks.is_fallback, serving)) and not was_handed_over:
                return False
            return has_moved or (spec.payload, spec.content_type) != (due.payload, due.content_type)
        return has_moved and not serving

    def run(self, command: c.CronRun) -> Any:
        def do(cron: dict[str, Any]) -> TqError | None:
            trial = dict(cron)
            error = self.submit(command.name, trial, command.id, self.model.time, [])
            if error is None:
                cron |= trial
            return error

        return self.update_once(command.id, "cron run", command.name, do)

    def tick(self, command: c.CronTick | c.CronMove) -> Any:
        cron = self.crons.get(command.name)
        is_tick = isinstance(command, c.CronTick)
        if (
            cron is None
            or not is_active(cron)
            or (cron["revision"], cron["next"]) != (command.revision, command.time)
            or (is_tick and (not cron["aimed"] or command.time > self.model.time))
        ):
            return "stale"
        if command.next is not None and command.next <= command.time:
            return InvalidRequest("")
        cron |= {"next": command.next, "aimed": True}
        if not isinstance(command, c.CronTick):
            cron["missed"] += command.missed
            return "moved"
        if self.pools.has_twin_run(command.name, command.time):
            return "moved"
        overlap = cron["plan"]["overlap"]
        stranded = [task for id in self.unfinished_runs(cron) if self.is_stranded(task := self.model.tasks[id], cron)]
        for task in stranded:
            self.model.to_final(task, State.DEAD, "stranded")
        behind = [] if overlap == "allow" else self.unfinished_runs(cron)
        is_queued = any(map(self.is_queued, behind)) and not (stranded and all(map(self.is_queued, behind)))
        if behind:
            tasks = [self.model.tasks[id] for id in behind]
            if overlap == "skip" or is_queued:
                cron["skipped"] += 1
                return "skipped"
            if overlap == "cancel":
                for id in [t.id for t in tasks if t.state not in FINAL_STATES]:
                    self.model.withdraw(id, limits.CANCEL_GRACE_MS_DEFAULT)
                behind = self.unfinished_runs(cron)
        error = self.submit(command.name, cron, command.id, command.time, behind)
        return "ran" if error is None else "skipped" if isinstance(error, InvalidState) else "refused"

    # ---- schedules declared by apps ----------------------------------------------------------------

    def declare(self, command: c.CronsDeclare) -> Any:
        if command.session not in self.model.sessions:
            return SessionLost("")
        answers: list[Any] = []
        declared: dict[str, str] = {}
        for name, fields in command.crons:
            plan = DEFAULTS | fields  # type: ignore[operator]
            if self._is_invalid(name, plan) or name in declared:
                answers.append(InvalidRequest(""))
                continue
            answers.append(None)
            text = declared[name] = json.dumps(plan, default=bytes.hex)  # type: ignore[index, arg-type]
            if (name, text) not in self.declaration_order:
                self.declaration_count += 1
                self.declaration_order[name, text] = self.declaration_count  # type: ignore[index]
        before, self.declarations[command.session] = self.declarations.get(command.session, {}), declared
        self._activate_newest(before, may_create=False)
        self.pools.revive(command.session)
        self._activate_newest(declared, may_create=True)
        self.pools.on_declared(command.session)
        return answers

    def on_session_end(self, session: bytes) -> None:
        self._activate_newest(self.declarations.pop(session, {}), may_create=False)
        self.pools.on_session_end(session)

    def _activate_newest(self, names: dict[str, str], *, may_create: bool) -> None:
        alive = {(name, plan) for declared in self.declarations.values() for name, plan in declared.items()}
        self.declaration_order = {key: place for key, place in self.declaration_order.items() if key in alive}
        for name in names:
            plans = [(place, plan) for (one, plan), place in self.declaration_order.items() if one == name]
            existing = self.crons.get(name)
            if plans and (may_create if existing is None else not existing["by_hand"]):
                plan = json.loads(max(plans)[1])
                self.change(name, plan | {"task": bytes.fromhex(plan["task"])}, False)


def is_active(cron: dict[str, Any]) -> bool:
    return not cron["paused"] and cron["retired"] is None


def check(txn: ReadTxn, model: Model) -> None:
    views = {cron.name: crons.to_view(txn, cron) for cron in crons.iter_all(txn)}
    assert views.keys() == model.crons.crons.keys()
    for name, cron in model.crons.crons.items():
        shown = views[name]
        assert {field: shown[field] for field in cron["plan"]} == cron["plan"]
        assert shown["next_ms"] == (cron["next"] if cron["aimed"] and is_active(cron) else None)
        assert shown["retired_ms"] == cron["retired"]
        for field in ("by_hand", "last_ms", "runs", "skipped", "missed"):
            assert shown[field] == cron[field], f"{field} of {name}"
        assert shown["last_id"] == (None if cron["was_refused"] else cron["last"])
        assert (shown["paused"] is None) == (cron["paused"] is None)
