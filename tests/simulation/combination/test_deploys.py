"""Every change of a declaration, in every kind of deploy. No task dies or waits forever, and none loses its hook."""

import os
from collections import Counter
from datetime import UTC, datetime

import pytest

from tests.simulation.combination.versions import CHANGES, build
from tq.testing import memory_broker

DEPLOYS = {
    "backlog": "start:old submit:old wait:1 submit:old start:new stop:old",
    "both running": "start:old submit:old start:new submit:new wait:35 submit:old submit:new wait:1 stop:old",
    "no workers": "start:old submit:old wait:1 stop:old cancel:old submit:old submit:new wait:60 start:new",
    "rollback": "start:old submit:old start:new stop:old submit:new wait:1 start:old cancel:new stop:new submit:old",
}
CASES = [
    (name, deploy) for name in CHANGES for deploy in DEPLOYS if CHANGES[name].is_reversible or deploy != "rollback"
]

if not os.environ.get("TQ_LONG"):
    CASES = CASES[::3]  # At least one deploy of each change.


class Service:
    def __init__(self, broker, change):
        self.broker, self.hooked, self.workers = broker, Counter(), {}
        self.tasks = {"old": build(change.old, self.hooked), "new": build(change.new, self.hooked)}
        self.expected = {}  # The final state of each submitted task
        for task in self.tasks.values():
            broker.use(task.app)

    def start(self, version, **options):
        self.latest = version
        worker = self.workers[version] = self.broker.worker(self.tasks[version].app, **options)
        self.broker.advance(0.05)
        assert worker.is_up

    def stop(self, version):
        self.workers.pop(version).stop()

    def wait(self, seconds):
        self.broker.advance(int(seconds))

    def submit(self, version):
        task = self.tasks[version]
        handles = [task.submit("acme"), task.options(delay=5).submit("globex")]
        if not any(callable(option) for option in task.chosen.values()):
            handles.append(task.app.tasks["upload"].task("acme").then(task).submit())
        self.expected |= {handle.id: "completed" for handle in handles}

    def cancel(self, version):
        self.broker.client.pause("hooks")  # The hook's call stays queued until the deploy has ended.
        handle = self.tasks[version].options(delay=60).submit("acme")
        handle.cancel()
        self.expected[handle.id] = "cancelled"

    def settle(self):
        """Let the backlog run, and return the tasks and hooks that are not in their expected state."""
        self.broker.client.resume("hooks")
        for _ in range(10):
            self.broker.advance(45)
            tasks = self.broker.client.list_all()
            if not (wrong := [task for task in tasks if task.state != self.expected.get(task.id, "completed")]):
                break
        return [self.broker.client.explain(task.id) for task in wrong]


@pytest.mark.parametrize(("name", "deploy"), CASES)
def test_backlog_survives(name, deploy):
    change = CHANGES[name]
    with memory_broker(start=datetime(2026, 1, 5, 9, tzinfo=UTC)) as broker:
        service = Service(broker, change)
        for action, argument in [word.split(":") for word in DEPLOYS[deploy].split()]:
            getattr(service, action)(argument)
        stranded = service.settle()
        if change.moves_queue and stranded:
            queues = set(service.tasks[service.latest].app.queues)
            assert {one.facts.get("declared_queue") for one in stranded} <= queues  # `tq doctor` reports this fact.
            service.start(service.latest, queues=sorted({one.facts["queue"] for one in stranded}))
            stranded = service.settle()
        assert [one.why for one in stranded] == []
        if all(version.hook and version.hook_states is None for version in (change.old, change.new)):
            assert service.hooked == Counter(list(service.expected))
