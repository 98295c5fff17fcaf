"""The audit log shows a rejected change as one row with its outcome."""

from typing import Any

import pytest

from tests.unit.broker.authn.guarded import ADMIN, Guarded, make_key
from tests.unit.broker.rig import Peer, task, task_id
from tq import limits
from tq.errors import TqError
from tq.protocol import messages as m


@pytest.fixture
def admin() -> Peer:
    """An administrator's connection. Task 1 is cancelled, and task 2 is pending."""
    admin = Guarded().connect_with_key(ADMIN)
    admin.submit(task(1), task(2))
    admin.call(m.CancelTask, [task_id(1)], 0)
    return admin


def changes(admin: Peer) -> list[tuple[str, Any, str]]:
    """Return the audit log's entries, newest first, without the cancellation that the fixture made."""
    actual, before = [], None
    while True:
        page = admin.call(m.Audit, before=before)
        actual += [(row["what"], row["facts"], row["outcome"]) for row in page.rows]
        before = page.before
        if before is None:
            assert actual[-1] == ("tasks.cancel", {"tasks": 1}, "")
            return actual[:-1]


@pytest.mark.parametrize("page_rows", [1, limits.AUDIT_PAGE_MAX])
@pytest.mark.parametrize(("request_type", "action"), [(m.RetryTasks, "tasks.retry"), (m.PurgeTasks, "tasks.purge")])
def test_rejection_replaces_only_its_own_row(
    admin: Peer, request_type: type[m.Message], action: str, page_rows: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "AUDIT_PAGE_MAX", page_rows)
    admin.call(request_type, b"a" * 16, [task_id(1)])
    admin.call(request_type, b"b" * 16, [task_id(2)])
    assert changes(admin) == [(action, {"tasks": 1, "rejected": 1}, "INVALID_STATE"), (action, {"tasks": 1}, "")]


def test_partly_rejected_retry_is_counted_but_has_not_failed(admin: Peer) -> None:
    admin.call(m.RetryTasks, b"a" * 16, [task_id(1), task_id(2)])
    assert changes(admin) == [("tasks.retry", {"tasks": 2, "rejected": 1}, "")]


def test_rejected_cluster_change_has_its_error_code(admin: Peer) -> None:
    with pytest.raises(TqError) as rejected:
        admin.call(m.ChangeCluster, "transfer", {"to": "n9"})
    assert changes(admin) == [("cluster.transfer", {"to": "n9"}, rejected.value.code)]


def test_signal_is_recorded_only_for_an_operator(admin: Peer) -> None:
    admin.submit(task(40))
    application = admin.rig.connect_with_key(make_key(admin, "shop", "submit"))
    for sender, name in ((admin, "stop"), (application, "pay")):
        sender.call(m.Signal, name.encode().ljust(16), task_id(40), name, "", b"")
    recorded = [facts for what, facts, _outcome in changes(admin) if what == "tasks.signal"]
    assert recorded == [{"signal": "stop", "to": task_id(40).hex()}]
