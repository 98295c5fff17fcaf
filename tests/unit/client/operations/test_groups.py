"""The client's group methods, against an in-memory broker."""

from collections.abc import Iterator
from uuid import uuid4

import pytest

from tq import Client, GroupSpec, Session, TaskSpec
from tq.client.models import Submitted
from tq.client.operations.submits import find_rejection_cause, raise_if_rejected
from tq.errors import BatchRefused, Conflict, InvalidRequest, InvalidState, NotDone, NotFound
from tq.testing import memory_broker


@pytest.fixture
def client() -> Iterator[Client]:
    with memory_broker() as broker:
        yield broker.client


@pytest.fixture
def session(client: Client) -> Session:
    return client.register_worker(["echo"])


def echo(text: str = "", **more: object) -> TaskSpec:
    return TaskSpec("echo", text.encode(), id=uuid4(), **more)  # type: ignore[arg-type]


def test_dependent_task_waits_for_all_members(client: Client, session: Session) -> None:
    pages = [echo(str(page)) for page in range(3)]
    book = GroupSpec(uuid4(), [page.id for page in pages], name="book")
    total = echo(depends_on=[book.id])
    done = client.submit_groups([*pages, total], [book])
    assert [item.state for item in done.tasks] == ["pending", "pending", "pending", "waiting"]
    assert [(item.outcome, item.state, item.id) for item in done.groups] == [("created", "running", str(book.id))]
    for grant in session.claim(3):
        session.complete(grant, b"r" + grant.payload)
    info = client.group(book.id)
    assert (info.name, info.state, info.total, info.failed, info.members["completed"]) == ("book", "completed", 3, 0, 3)
    assert client.wait(book.id, 0).state == "completed"
    assert client.get(total.id).state == "pending"
    first = client.group_members(book.id, limit=2)
    rest = client.group_members(book.id, cursor=first.cursor)
    assert [task.result for task in [*first.tasks, *rest.tasks]] == [b"r0", b"r1", b"r2"]
    assert rest.cursor is None
    assert {task.group for task in first.tasks} == {str(book.id)}
    again = client.submit_groups([*pages, total], [book])
    assert {item.outcome for item in [*again.tasks, *again.groups]} == {"duplicate"}


def test_cancel_retry_and_purge_apply_to_the_group(client: Client, session: Session) -> None:
    pages = [echo() for _ in range(3)]
    book = GroupSpec(uuid4(), [page.id for page in pages], name="book")
    client.submit_groups(pages, [book])
    with pytest.raises(InvalidState):
        client.purge(book.id)
    with pytest.raises(InvalidState):
        client.retry(book.id)
    assert "0 of 3 members finished" in client.explain(book.id).why
    assert client.cancel(book.id, wait=1) == "cancelled"
    assert {task.state for task in client.group_members(book.id).tasks} == {"cancelled"}
    assert client.retry(book.id) == "running"
    assert client.group(book.id).members["pending"] == 3
    session.complete_many([(grant, b"") for grant in session.claim(3)])
    assert client.purge(book.id) == "completed"
    with pytest.raises(NotFound) as caught:
        client.group(book.id)
    assert caught.value.detail["purged"]


def test_open_group_accepts_more_members(client: Client, session: Session) -> None:
    parts, id = [echo() for _ in range(3)], uuid4()
    client.submit_groups(parts[:1], [GroupSpec(id, [parts[0].id], name="many", open_for=60)])
    client.submit_groups(parts[1:2], [GroupSpec(id, [parts[1].id], open_for=60)])
    assert client.group(id).is_open
    client.submit_groups([], [GroupSpec(id)])
    with pytest.raises(BatchRefused, match="is closed"):
        client.submit_groups(parts[2:], [GroupSpec(id, [parts[2].id])])
    grants = session.claim(2)
    client.submit_groups(parts[2:], [GroupSpec(id, [parts[2].id])], by=grants[0])
    session.complete_many([(grant, b"") for grant in grants])
    assert client.group(id).state == "running"
    session.complete_many([(grant, b"") for grant in session.claim(2)])
    assert (client.group(id).state, client.group(id).total) == ("completed", 3)


def test_nested_groups(client: Client, session: Session) -> None:
    leaf, inner, outer = echo(), uuid4(), uuid4()
    client.submit_groups([leaf], [GroupSpec(outer, [inner], name="outer"), GroupSpec(inner, [leaf.id], name="inner")])
    (member,) = client.group_members(outer).tasks
    assert (member.id, member.group, member.members is not None) == (str(inner), str(outer), True)
    session.complete_many([(grant, b"") for grant in session.claim(1)])
    assert client.group(outer).state == "completed"


def test_invalid_groups_are_rejected(client: Client) -> None:
    task = echo()
    with pytest.raises(InvalidRequest, match="GroupSpec"):
        client.submit_groups([task], [])
    with pytest.raises(BatchRefused, match="in the same request") as caught:
        client.submit_groups([task], [GroupSpec(uuid4(), [uuid4()], name="g")])
    assert [item.outcome for item in caught.value.items] == ["not_done", "invalid"]
    with pytest.raises(BatchRefused, match="there is no group"):
        client.submit_groups([task], [GroupSpec(uuid4(), [task.id])])
    client.submit_spec(task)
    with pytest.raises(InvalidRequest, match="belongs to a task"):
        client.group(task.id)  # type: ignore[arg-type]


def test_rejection_reports_the_root_cause() -> None:
    reason = Conflict("it is in another group")
    undone = Submitted(bytes(16), "not_done", None, NotDone("another item was refused"))
    items = [undone, Submitted(bytes(16), "conflict", None, reason)]
    assert find_rejection_cause(items) == 1
    assert find_rejection_cause(items[:1]) == 0
    with pytest.raises(BatchRefused, match="it is in another group"):
        raise_if_rejected(items)
