"""The advice of ``tq retry`` and ``tq explain`` for a step of a returned workflow."""

import json
import re
from typing import Any

import pytest

from tests.unit.cli.fake import FakeClient, run
from tq import App, Fatal, current, group
from tq.testing import memory_broker


@pytest.mark.parametrize("command", ["retry", "explain"])
@pytest.mark.parametrize("depth", [0, 1, 2])
def test_suggested_command_completes_the_outermost_task(command: str, depth: int) -> None:
    app = App()
    runs: list[str] = []

    @app.task(name="caption")
    def caption() -> None:
        runs.append(current().id)
        if len(runs) == 1:
            raise Fatal("the provider is down")

    @app.task(name="publish")
    def publish() -> None: ...

    def build(levels: int) -> Any:
        return (process.task(levels - 1) if levels else group([caption.task()])).then(publish.task())

    @app.task(name="process")
    def process(levels: int) -> Any:
        return build(levels)

    with memory_broker() as broker:
        broker.run(app)
        handle = (process.task(depth - 1) if depth else build(0)).submit()
        broker.advance(60)
        methods = ("get", "explain", "workflow", "retry_many", "retry_workflow")
        client = FakeClient(**{name: getattr(broker.client, name) for name in methods})
        result = run(client, command, runs[0], "--output", "json")
        advice = result.stderr if command == "retry" else " ".join(json.loads(result.stdout)["next"])
        suggested = re.findall(r"`tq (retry --workflow \S+)`", advice)
        assert len(suggested) == min(depth, 1)
        if depth:
            broker.advance(60)
            assert handle.status().state == "dead"
            assert run(client, *suggested[0].split()).exit_code == 0
            broker.advance(60)
            assert (handle.status().state, len(runs)) == ("completed", 2)
