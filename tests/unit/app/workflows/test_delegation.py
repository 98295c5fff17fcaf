"""A task that returns a workflow finishes when that workflow does, with its result."""

from collections.abc import Iterator

import pytest

from tq import App, Group, Retry, TaskFailed, Workflow, group
from tq.testing import MemoryBroker, memory_broker

app = App()
calls: list[str] = []


@app.task
def length(text: str) -> int:
    if not text:
        raise ValueError("empty")
    return len(text)


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task(retry=Retry(max_attempts=1))
def split(text: str) -> int | Workflow[int]:
    calls.append(text)
    return group(length.options(retry=Retry(max_attempts=1)).task(word) for word in text.split(" ")).then(total)


@app.task(runtime="asyncio")
async def lengths(text: str) -> Group[int]:
    return group(length.task(word) for word in text.split())


@app.task
def table(text: str) -> Group[list[int]]:
    return group(group(length.task(word) for word in line.split()) for line in text.split("/"))


@app.task
async def nested(text: str) -> Workflow[int]:
    return split.task(text)


@app.task
def double(number: int) -> int:
    return 2 * number


@app.task
def later(text: str) -> Workflow[int]:
    return length.options(delay=60).task(text)


@app.task(unique="one", retry=Retry(max_attempts=1))
def again() -> Workflow[None]:
    return again.task()


@app.task(order_key=lambda who, words: who)
def in_turn(who: str, words: list[str]) -> int | Workflow[int]:
    calls.append(who)
    if len(words) < 2:
        return len(words)
    rest = in_turn if words[0] == "again" else in_turn.options(order_key=None)
    return group([rest.task(who, [word]) for word in words]).then(total)


@pytest.fixture
def broker() -> Iterator[MemoryBroker]:
    calls.clear()
    with memory_broker() as broker, app.use(broker.client):
        broker.worker(app)
        yield broker


def test_result_is_the_workflows_result(broker: MemoryBroker) -> None:
    handle = split.submit("a bc def")
    assert handle.result() == 6
    info = handle.status()
    assert (info.state, info.attempt, calls) == ("completed", 1, ["a bc def"])
    assert lengths.submit("a bc").result() == [1, 2]
    assert lengths.submit("").result() == []
    assert nested.submit("a bc").result() == 3
    assert table.submit("a bc//def").result() == [[1, 2], [], [3]]


def test_task_and_its_dependents_wait_for_the_workflow(broker: MemoryBroker) -> None:
    handle = later.task("four").then(double).submit()
    broker.advance(1)
    assert [step.status().state for step in handle.steps] == ["waiting", "waiting"]
    assert "to finish" in handle.steps[0].explain().why
    assert handle.result(timeout=100) == 8


@pytest.mark.roles(app="operator", reason="retries a task")
def test_workflow_failure_fails_the_task_and_retry_resumes_it(broker: MemoryBroker) -> None:
    handle = split.submit("a  b")
    with pytest.raises(TaskFailed, match="empty"):
        handle.result()
    handle.retry()
    with pytest.raises(TaskFailed, match="empty"):
        handle.result()
    assert calls == ["a  b"]
    parts = [broker.client.get(task.id) for task in broker.client.list(type=length.name).tasks]
    attempts = {task.state: [row.outcome for row in task.history].count("failed") for task in parts}
    assert attempts == {"completed": 0, "dead": 2}


def test_cancellation_cascades_to_the_workflow(broker: MemoryBroker) -> None:
    handle = later.submit("four")
    broker.advance(1)
    assert handle.cancel() == "cancelled"
    assert {task.state for task in app.client.list().tasks} == {"cancelled"}, "what it has returned, too"
    assert "before it started" not in handle.explain().why


def test_workflow_runs_within_the_tasks_order_key(broker: MemoryBroker) -> None:
    """A workflow with the same order key would deadlock, so it is not submitted."""
    first, second = in_turn.submit("ana", ["a", "b"]), in_turn.submit("ana", [])
    assert (first.result(), second.result()) == (2, 0)
    assert calls == ["ana"] * 4
    with pytest.raises(TaskFailed, match=r"order key 'ana'.*\.options\(order_key=None\)"):
        in_turn.submit("ana", ["again", "b"]).result(timeout=100)
    assert calls == ["ana"] * 5


def test_task_cannot_delegate_to_itself(broker: MemoryBroker) -> None:
    with pytest.raises(TaskFailed, match="delegate to itself"):
        again.submit().result(timeout=100)


def test_task_without_a_result_can_delegate_to_any_workflow(broker: MemoryBroker) -> None:
    @app.task(name="starts")
    def starts(text: str) -> None:
        return length.task(text) if text == "one" else group([length.task(text)])  # type: ignore[return-value]

    broker.worker(app, name="another")
    assert starts.submit("one").result() is None
    assert starts.submit("many").result() is None
