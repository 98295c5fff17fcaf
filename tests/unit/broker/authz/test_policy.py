"""Tests that a restricted API key can neither observe nor change other queues.

Two clusters that differ only in their hidden queues must respond identically to every request, and no request may
change those queues. ``ROWS`` lists every request of the protocol, so a new request fails these tests until it is added
there.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import attrs
import pytest

from tests.unit.broker.authn.guarded import ADMIN, Guarded, make_key
from tests.unit.broker.rig import Peer, cron_task, fail, task, task_id
from tq.errors import from_wire
from tq.model.task_spec import ON_DONE, ON_SUCCESS, Retry
from tq.protocol import messages as m
from tq.protocol.codec import MESSAGES, REQUEST_TYPES

VISIBLE, DEAD, AFTER, RUNNING, NOWHERE = map(task_id, (1, 2, 3, 4, 99))
HIDDEN, THEIR_DEAD, THEIR_GROUP, MY_GROUP = task_id(51), task_id(61), b"0 their group 00", b"my group 0000000"
SESSION, THEIR_SESSION = b"session000000001", b"session000000002"
THEIR_JOB, MY_JOB = b"0 their job 0000", b"my job 000000000"
PLAN = {"expression": "@daily", "task": cron_task(queue="mail")}
SKIPPED = task_id(6)
LINKED_GROUP = b"linked group 000"
HIDDEN_STRINGS = ("salaries", "'fire'", "eva")
CRONS = ("nightly", "wages", "bonus")
AN_ID = b"o" * 16
OF_THE_LOG = {"index", "raft", "last", "last_term", "commit", "applied", "checkpointed", "disk_free_bytes"}
"""Fields that depend on the log's length, which grows with changes to any queue."""
ONCE = Retry(1)
THEIR_PLAN = {**PLAN, "task": cron_task("fire", queue="salaries")}

Fields = tuple[Any, ...]
ROWS: dict[type[m.Message], Sequence[Fields]] = {
    m.Hello: [],  # HELLO precedes authentication.
    m.Ping: [()],
    m.SubmitTask: [([task(7, queue="salaries")],), ([task(8, queue="mail", depends_on=((HIDDEN, ON_DONE),))],)],
    m.GetTask: [(HIDDEN,), (THEIR_GROUP,), (VISIBLE,), (AFTER,), (AFTER, 8), (HIDDEN, 8)],
    m.GetStates: [([HIDDEN, THEIR_GROUP, VISIBLE, NOWHERE],)],
    m.ListTasks: [
        *[
            ({**filter_, **more}, limit, None, 0, False, oldest)
            for filter_ in ({}, {"queue": "salaries"}, {"queue": "nowhere"}, {"queue": "mail"})
            for more in (
                {},
                {"state": "dead"},
                {"state": "pending"},
                {"tag": "dismissal"},
                {"type": "fire"},
                {"error": "E"},
                {"worker": "worker-2"},
            )
            for limit in (1, 2, 100)
            for oldest in (False, True)
        ]
    ],
    m.WaitTask: [(HIDDEN, 0), (THEIR_GROUP, 0)],
    m.WaitTasks: [([HIDDEN, THEIR_GROUP, NOWHERE], 0)],
    m.CancelTask: [([HIDDEN, THEIR_GROUP, NOWHERE], 0)],
    m.RetryTasks: [
        (AN_ID, [THEIR_DEAD, THEIR_GROUP, SKIPPED]),
        (AN_ID, None, {"queue": "salaries"}),
        (AN_ID, None, {}),
    ],
    m.PurgeTasks: [
        (b"p" * 16, [THEIR_DEAD, THEIR_GROUP]),
        (b"p" * 16, None, {"queue": "salaries"}),
        (b"p" * 16, None, {}),
    ],
    m.BeginJob: [(b"j" * 16, "cancel", {"queue": "salaries"}), (b"j" * 16, "cancel", {})],
    m.Jobs: [(), (THEIR_JOB,), (NOWHERE,)],
    m.StopJob: [(THEIR_JOB,)],
    m.CheckErasure: [("acme",)],  # It reveals only whether this owner has hidden work.
    m.DryRun: [
        ("cancel", {}),
        ("cancel", {"queue": "salaries"}),
        ("cancel", {"queue": "mail"}),
        ("retry", {"queue": "mail"}),
    ],
    m.ExplainTask: [(SKIPPED,), (HIDDEN,), (THEIR_GROUP,), (VISIBLE,), (AFTER,)],
    m.GroupMembers: [(THEIR_GROUP,), (MY_GROUP,)],
    m.GetPlan: [(NOWHERE,)],
    m.GetWorkflow: [(HIDDEN,), (THEIR_GROUP,), (THEIR_GROUP, True), (VISIBLE,), (NOWHERE,)],
    m.GetCancellation: [([HIDDEN, THEIR_GROUP, NOWHERE],), (None,)],
    m.CancelWorkflow: [(HIDDEN, 0), (THEIR_GROUP, 0), (NOWHERE, 0)],
    m.RetryWorkflow: [(AN_ID, THEIR_DEAD), (AN_ID, THEIR_GROUP), (AN_ID, THEIR_DEAD, 0, None, [HIDDEN, 1])],
    m.RegisterWorker: [(THEIR_SESSION, "w", ["work"], ["mail", "salaries"])],
    m.ClaimTask: [(SESSION, 5, ["salaries"], 1, 0), (THEIR_SESSION, 5, [], 1, 0)],
    m.TaskResult: [(SESSION, [[HIDDEN, 1, 2, None]])],
    m.Heartbeat: [(THEIR_SESSION, [])],
    m.Progress: [(SESSION, [[HIDDEN, 1, 0.5, None, None]])],
    m.HoldUndos: [(SESSION, [[HIDDEN, True]]), (THEIR_SESSION, [])],
    m.CheckIdle: [(THEIR_SESSION,)],
    m.Checkpoint: [(SESSION, [[HIDDEN, 1, 1, b"data"]])],
    m.AppendSteps: [(SESSION, [[HIDDEN, 1, 0, b"row", None, False]])],
    m.ListDurable: [(), (None, "salaries", None, 1, None, True), ("paused",)],
    m.Resolve: [(AN_ID, [[HIDDEN, 0], [THEIR_DEAD, 0], [NOWHERE, 0]], "charge", "skip")],
    m.GetSteps: [(HIDDEN,), (THEIR_DEAD,)],
    m.Settle: [
        (promise, [0, ["text/plain", b"yes"]])
        for promise in (HIDDEN, THEIR_DEAD, task(9, queue="salaries", promise=True))
    ],
    m.Signal: [
        (AN_ID, to, "pay", "", b"")
        for to in (HIDDEN, THEIR_DEAD, "only one", task(9, queue="salaries", unique=("key", 1)))
    ],
    m.GetValues: [(HIDDEN,), (THEIR_DEAD, "stage", 0, 1000)],
    m.PeekSignal: [(HIDDEN, "pay")],
    m.FindHolder: [("only one",), ("unused",)],
    m.UpdateTask: [(AN_ID, task, 1_000, None, 1) for task in (HIDDEN, THEIR_DEAD, THEIR_GROUP, NOWHERE, "only one")],
    m.RunAgain: [(AN_ID, HIDDEN, []), (AN_ID, THEIR_DEAD, []), (AN_ID, NOWHERE, [])],
    m.DeclareCrons: [(SESSION, [["yearly", THEIR_PLAN]])],
    m.Limits: [(), ("salaries",)],
    m.Declarations: [(["work"], ["salaries"])],
    m.Hooks: [(), ("work",)],
    m.ReportOutbox: [("shop", 1, 2, 3, False)],
    m.OfferLimit: [("salaries", "rate", "5/s")],
    m.ChangeLimit: [("salaries", "resume")],
    m.AcquireLimits: [(SESSION, HIDDEN, 1, 2, [[name, None, 1]]) for name in ("mail", "salaries")],
    m.SettleLimits: [(SESSION, [[HIDDEN, 1, 2, [], False, pause]]) for pause in (None, ["salaries", None, 5])],
    m.GetInputs: [(SESSION, HIDDEN, 1, b"")],
    m.DeregisterWorker: [(THEIR_SESSION,)],
    m.Queues: [()],
    m.SetQueue: [(b"q" * 16, "salaries", {"max_length": 5}, "ana")],
    m.Workers: [()],
    m.DrainWorker: [("worker-2",), (THEIR_SESSION.hex(),)],
    m.Stats: [()],
    m.History: [(), (True,), (False, "mail"), (False, "salaries")],
    m.WhoAmI: [()],
    m.LogIn: [],  # Every login has a different signature.
    m.LogOut: [(bytes(32),)],
    m.Failures: [()],
    m.ClusterStatus: [()],
    m.ChangeCluster: [("transfer", {"from": "n2", "to": None})],
    m.Subscribe: [(None, [0, 0]), (HIDDEN, [0, 0]), (None, [0, 0], ["salaries", None, []])],
    m.Unsubscribe: [(1,)],
    m.GiveUp: [(1,)],
    m.Backup: [()],
    m.Keys: [("list",)],
    m.Audit: [()],
    m.Crons: [(), ("nightly",), ("tasks.clean",)],
    m.SetCron: [
        (b"c" * 16, "nightly", change, more)
        for change, more in (("pause", {}), ("resume", {}), ("run", {}), ("remove", {}))
    ],
    m.Publish: [([["salaries", "", b"hello"]],), ([["mail", "", b"hello"]],)],
    m.ReadStream: [("salaries", HIDDEN)],
    m.PollMessages: [(b"e" * 16, [["salaries", None]], 0, 0)],
    m.UpdateKeyValues: [([[0, "salaries", b"value", 1_000]],)],
    m.GetKeyValues: [(["salaries"],)],
}
TAKEN: dict[type[m.Message], Sequence[Fields]] = {
    m.SubmitTask: [
        ([task(51, queue="mail")],),
        ([task(9, queue="mail", unique=("only one", 1))],),
        ([task(9, queue="mail", idempotency_key="once")],),
        ([task(9, queue="mail")], True, [[THEIR_GROUP, None, 60_000, [task_id(9)], []]]),
    ],
    m.RetryTasks: [(THEIR_JOB, None, {"queue": "mail"})],
    m.BeginJob: [(THEIR_JOB, "cancel", {"queue": "mail"})],
    m.SetQueue: [(b"t" * 16, "mail", {"max_length": 7}, "ana")],
    m.SetCron: [(b"d" * 16, "nightly", "set", {"plan": PLAN})],
    m.DeclareCrons: [(SESSION, [["nightly", PLAN], ["tasks.clean", PLAN], ["hourly", PLAN]])],
}
"""Names are shared by all queues, so a caller may learn that one is taken, but nothing else."""


def test_every_request_has_a_row() -> None:
    assert set(ROWS) == {kind for type_, kind in MESSAGES.items() if type_ in REQUEST_TYPES}


class Cluster:
    """A node on which Ana can see only ``mail``.

    ``count`` is the number of objects of each kind in the queue ``salaries``. ``is_linked`` makes tasks in the two
    queues depend on each other.
    """

    def __init__(self, count: int, *, is_linked: bool = False) -> None:
        self.rig = Guarded()
        admin = self.admin = self.rig.connect_with_key(ADMIN)
        key = make_key(admin, "ana", "submit", "read", "work", "operate", queues=["mail"])
        visible = [task(number, queue="mail", retry=ONCE) for number in (1, 4, 5)]
        admin.submit(*visible, task(2, queue="mail", tags=("dismissal",), retry=ONCE))
        self.ana: Peer = self.rig.connect_with_key(key)
        self.ana.register(1, queues=("mail",))
        self.theirs = admin.register(2, ("work", "fire"), ("mail", "salaries"))
        self.ana.call(m.SubmitTask, [task(21, queue="mail")], True, [[MY_GROUP, "g", None, [task_id(21)], []]])
        self.ana.call(m.BeginJob, MY_JOB, "cancel", {"queue": "mail", "tag": "none"})
        self.ana.call(m.SetCron, b"m" * 16, "hourly", "set", {"plan": PLAN})
        for number in range(count):
            self._hide(number)
            self.rig.connect_with_key(
                make_key(admin, f"payroll-{number}", "read", seed=50 + number, expires_in_ms=86_400_000)
            )
        if count:
            grants = admin.reply(admin.send_claim(self.theirs, 1, 2 * count, 0, ("salaries",))).grants
            admin.report(self.theirs, *[fail(grant) for grant in grants[1:]])
            admin.call(m.SetQueue, b"t" * 16, "salaries", {"max_length": 1_000, "paused": True}, "eva")
        if is_linked:
            self._link(count)
        for _ in range(12):  # Let bulk operations finish and the history catch up.
            self.rig.advance_ms(1_000)
            self.ana.heartbeat(SESSION)
            admin.heartbeat(self.theirs, *[[row["id"], row["fence"]] for row in self._running()])

    def _running(self) -> list[dict[str, Any]]:
        actual: m.ListReply = self.admin.call(m.ListTasks, {"state": "running"})
        return actual.tasks

    def _hide(self, number: int) -> None:
        """Create one hidden object of each kind."""
        admin, id = self.admin, task_id(90 + number)
        more = {"queue": "salaries", "tags": ("dismissal",), "retry": ONCE}
        admin.submit(*[task(51 + 10 * kind + number, "fire", **more) for kind in range(4)])
        if not number:
            admin.submit(task(97, "fire", queue="salaries", unique=("only one", 1), idempotency_key="once"))
        group = [b"%d their group 00" % number, "theirs", None, [id], []]
        admin.call(m.SubmitTask, [task(90 + number, "fire", queue="salaries")], True, [group])
        admin.call(m.SetCron, b"c%015d" % number, CRONS[number], "set", {"plan": THEIR_PLAN})
        admin.call(m.DeclareCrons, self.theirs, [["tasks.clean", THEIR_PLAN]])
        admin.call(m.BeginJob, b"%d their job 0000" % number, "cancel", {"queue": "salaries", "tag": "none"})
        admin.call(m.UpdateKeyValues, [[0, "salaries" + "!" * number, b"value", 10_000_000]])

    def _link(self, count: int) -> None:
        parents = tuple([(task_id(51 + 10 * number), ON_DONE) for number in range(count)])
        group = [LINKED_GROUP, "both", None, [AFTER, task_id(31)], []]
        tasks = [task(3, queue="mail", depends_on=parents), task(31, "fire", queue="salaries")]
        self.admin.call(m.SubmitTask, tasks, True, [group])
        dead = task_id(61 if count == 1 else 71)
        self.admin.submit(task(6, queue="mail", depends_on=((dead, ON_SUCCESS),)))
        assert self.admin.state(SKIPPED) == "skipped"

    def answers(self, kind: type[m.Message], fields: Fields) -> Any:
        """Return the responses and pushed messages, without the values that depend only on the log position."""
        before = len(self.ana.pushes)
        rid = self.ana.ask(kind, *fields)
        self.rig.settle()
        reply = self.ana.answers[rid]
        events = [row[2:] for push in self.ana.pushes[before:] if isinstance(push, m.Event) for row in push.events]
        if isinstance(reply, m.ErrorReply):
            return from_wire(reply.error), events
        actual = attrs.asdict(reply, recurse=False)
        for reported in (actual, actual.get("stats", {}), *actual.get("status", {}).get("nodes", ())):
            for name in OF_THE_LOG & reported.keys():
                del reported[name]
        return actual, events

    def hidden(self) -> Any:
        """Return everything that an unrestricted client can see of the hidden queue."""
        admin = self.admin
        tasks = [row["id"] for row in admin.call(m.ListTasks, {"queue": "salaries"}).tasks]
        ages = {"oldest_ready_age_ms": 0, "oldest_blocked_age_ms": 0, "oldest_stalled_age_ms": 0}
        admin.call(m.Heartbeat, self.theirs, [], {"running": len(tasks), "completed": len(tasks), "slots": 4})
        return (
            [admin.get(id) for id in tasks],
            [row | ages for row in admin.call(m.Queues).queues if row["name"] == "salaries"],
            [row for row in admin.call(m.Crons).crons if row["queue"] == "salaries"],
            [row for row in admin.call(m.Jobs).jobs if row["filter"]["queue"] == "salaries"],
            [row for row in admin.call(m.Workers).workers if "salaries" in row["queues"]],
            admin.call(m.GetKeyValues, ["salaries"]).values,
        )


def walk(one: Cluster, other: Cluster, rows: Mapping[type[m.Message], Sequence[Fields]]) -> None:
    hidden = one.hidden(), other.hidden()
    for kind, requests in rows.items():
        for fields in requests:
            reported, other_reported = one.answers(kind, fields), other.answers(kind, fields)
            assert str(reported) == str(other_reported), f"{kind.__name__}{fields}"
            assert not [word for word in HIDDEN_STRINGS if word in str(reported) and word not in str(fields)], (
                kind.__name__
            )
        assert (one.hidden(), other.hidden()) == hidden, f"{kind.__name__} has changed what is hidden"


@pytest.mark.slow
def test_responses_do_not_reveal_whether_other_queues_exist() -> None:
    walk(Cluster(0), Cluster(3), ROWS)


@pytest.mark.slow
def test_responses_do_not_reveal_the_content_of_other_queues() -> None:
    walk(Cluster(1, is_linked=True), Cluster(3, is_linked=True), ROWS)


def test_name_conflict_reveals_nothing_else() -> None:
    walk(Cluster(1), Cluster(3), TAKEN)
