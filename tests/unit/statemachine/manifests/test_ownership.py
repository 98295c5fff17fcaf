"""The rules of log format 8 for stopped pools and full tables, and the notes that restricted API keys receive."""

import pytest

from tests.unit.statemachine.declarations import declaration, hook
from tests.unit.statemachine.driver import Driver, id_of
from tq import limits
from tq.auth.permissions import QueueScope
from tq.errors import InvalidRequest
from tq.model.named_limits import LimitUse
from tq.model.task_spec import Spec, encode
from tq.statemachine import commands as c
from tq.statemachine.commands.named_limits import SUBMITTER
from tq.statemachine.limits import limit_changes
from tq.statemachine.views.notes import scan_declaration_notes


class Cluster(Driver):
    """A state machine that restarts before each command, so that only stored data counts."""

    def execute(self, command):
        self.restart()
        self.now_ms += 1
        return super().execute(command)

    def start(self, *queues, names=(), tasks=None, allowed=None):
        session = id_of(self.index)
        if allowed:
            key = f"{self.index:012}"
            self.execute(c.KeyCreate(key, key, ["sha256", bytes(32)], ["work"], allowed, None, None, "ana"))
            self.execute(c.KeySessionOpen(session, "w", ["echo"], list(queues), key))
        else:
            self.open_session(session, queues=queues)
        assert self.execute(c.LimitsDeclare(session, [[name, "rate", "1/s"] for name in names])) is None
        manifest = c.ManifestDeclare(session, tasks or [declaration()], [[name, False] for name in names])
        assert self.execute(manifest) is None
        return session

    def visit(self, queue, *, stays=False, **options):
        """Run a worker with a hook in this queue, and return the response to its declaration."""
        session = self.start(queue, **options)
        response = self.execute(c.HooksDeclare(session, [hook(queues=[queue])]))
        if not stays:
            self.execute(c.SessionClose(session))
        return response

    def watched_queues(self):
        self.restart()
        return set(self.machine.hooks.by_type["echo"])

    def notes(self, *patterns):
        found = scan_declaration_notes(self.machine, self.txn, QueueScope(patterns or ("*",)), self.now_ms)
        return {note["kind"] for note in found if note}


@pytest.mark.parametrize("format_", [7, 8])
def test_pool_that_started_before_the_format_switch_keeps_its_limit_after_it(format_):
    d = Cluster(format_=7)
    d.start("mail")
    pool = d.start("gpu", names=["plan"], tasks=[declaration(), declaration("render", "gpu")])
    d.format = format_
    d.execute(c.SessionClose(pool))
    d.start("mail", "sms")
    assert d.machine.named_limits.is_enforced("plan") == (format_ == 8)


@pytest.mark.parametrize(("format_", "idle"), [(7, {"z", "a"}), (8, {"a", "new"})])
def test_full_table_evicts_the_oldest_unused_hook(monkeypatch, format_, idle):
    monkeypatch.setattr(limits, "HOOKS_MAX", 5)
    d = Cluster(format_=format_)
    d.submit(1, queue="busy", delay_ms=60_000)
    for queue in ("mail", "served", "busy", "z", "a"):
        assert d.visit(queue, stays=queue == "served") is None
    assert isinstance(d.visit("new"), InvalidRequest) == (format_ == 7)
    assert d.watched_queues() == {"mail", "served", "busy", *idle}


def test_code_can_declare_a_new_queue_in_each_release(monkeypatch):
    monkeypatch.setattr(limits, "HOOKS_MAX", 2)
    d = Cluster()
    for queue in ("v1", "v2", "v3"):
        assert d.visit(queue, tasks=[declaration(queue=queue)]) is None
    assert d.watched_queues() == {"v2", "v3"}


def test_rejected_hooks_evict_nothing(monkeypatch):
    monkeypatch.setattr(limits, "HOOKS_MAX", 1)
    d = Cluster()
    d.visit("old")
    assert isinstance(d.visit("shop", allowed=["shop", "hooks"]), InvalidRequest)
    assert isinstance(d.execute(c.HooksDeclare(d.start("a"), [hook(queues=["a", "b"])])), InvalidRequest)
    assert d.watched_queues() == {"old"}


@pytest.mark.parametrize("author", ["worker", "submitter", "operator"])
@pytest.mark.parametrize(("format_", "others"), [(7, {"z", "a"}), (8, {"a", "new"})])
def test_full_table_evicts_the_longest_retired_limit(monkeypatch, author, format_, others):
    monkeypatch.setattr(limits, "NAMED_LIMITS_MAX", 5)
    monkeypatch.setattr(limit_changes, "OFFERED_NAMES_MAX", 2)
    d = Cluster(format_=format_)
    for name in ("needed", "overridden", "z", "a", "current"):
        d.execute(c.SessionClose(d.start("mail", names=[name])))
    d.submit(1, limits=(LimitUse("needed"),))
    d.execute(c.LimitChange("overridden", "set", "acme", "rate", "2/s"))
    d.open_session(id_of(999))
    if author == "operator":
        d.execute(c.LimitChange("new", "set", None, "rate", "1/s"))
    else:
        d.execute(c.LimitsDeclare(SUBMITTER if author == "submitter" else id_of(999), [["new", "rate", "1/s"]]))
    d.restart()
    names = {definition.name for definition in d.machine.named_limits.definitions.values()}
    assert names == {"needed", "overridden", "current", *others}


def test_restricted_key_receives_no_note_about_other_queues(monkeypatch):
    monkeypatch.setattr(limits, "CRONS_MAX", 1)
    d = Cluster()
    for n in (1, 2):
        session = d.start("mail", tasks=[declaration(timeout_ms=n)])
        plan = {"expression": f"@every {n}h", "task": encode(Spec(bytes(16), "echo", b""))}
        d.apply(
            c.HooksDeclare(session, [hook(timeout_ms=n)]),
            c.LimitsDeclare(session, [["plan", "rate", f"{n}/s"]]),
            c.CronsDeclare(session, [["nightly", plan]]),
        )
    d.submit(1, limits=(LimitUse("typo"),))
    assert d.notes() == {"task", "hook", "limit", "schedule", "undeclared_limit", "table"}
    assert (d.notes("shop"), d.notes("mail")) == (set(), {"task"})
    d.now_ms += limits.DAY_MS
    assert "undeclared_limit" not in d.notes()


def test_environments_with_restricted_keys_do_not_conflict():
    d = Cluster()
    for queue in ("production", "staging"):
        d.start(queue, tasks=[declaration(queue=queue)], allowed=[queue])
    assert d.notes() == set()
