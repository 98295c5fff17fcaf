"""A completion joins the next log entry, unless something may be waiting for it."""

from collections.abc import Callable
from typing import Any

import pytest

from tests.unit.broker.rig import BrokerRig, complete, fail, task, task_id
from tq.model.enums import Feature
from tq.model.named_limits import LimitUse
from tq.protocol import messages as m

LIMITED = {"limits": (LimitUse("api"),)}


class Scene:
    """A worker that runs task 1 and has a parked claim."""

    def __init__(self, **options: Any) -> None:
        self.rig = BrokerRig()
        self.client, self.worker = self.rig.connect(), self.rig.connect()
        self.client.call(m.ChangeLimit, "api", "set", None, "concurrency", "1")
        self.session = self.worker.register(types=("work", Feature.LIMITS.value))
        self.client.submit(task(1, **options))
        (self.grant,) = self.worker.claim(self.session, 1)
        self.claim = self.worker.send_claim(self.session, 2, wait_ms=2_000)

    def make_busy(self) -> None:
        for number in (101, 102):
            self.client.submit(task(number, queue="unserved"))
        self.rig.tick()

    def report(self, outcome: Callable[[list[Any]], list[Any]] = complete) -> int:
        return self.worker.ask(m.TaskResult, self.session, [outcome(self.grant)])


WATCHERS: dict[str, Callable[[Scene], object]] = {
    "wait": lambda scene: scene.client.ask(m.WaitTask, task_id(1), 2_000),
    "subscription": lambda scene: scene.client.call(m.Subscribe),
    "dependent": lambda scene: scene.client.submit(task(2, depends_on=((task_id(1), 0),))),
    "queue limit": lambda scene: scene.client.call(m.SetQueue, bytes(16), "default", {"concurrency": 1}, "test"),
    "no claim": lambda scene: scene.worker.call(m.GiveUp, scene.claim, [scene.session, 2]),
}
RELEASES = WATCHERS | {
    "read": lambda scene: scene.client.get(task_id(1)),
    "tick": lambda scene: scene.rig.tick(),
    "shutdown": lambda scene: scene.rig.stop(),
}


def test_each_task_costs_one_entry_and_one_sync():
    scene = Scene()
    scene.make_busy()
    before = scene.rig.node.statistics()
    for number in range(2, 12):
        report = scene.report()
        assert not scene.worker.has_reply(report)
        assert scene.client.submit(task(number)).index == scene.worker.reply(report).index
        (scene.grant,) = scene.worker.reply(scene.claim).grants
        scene.claim = scene.worker.send_claim(scene.session, number + 1, wait_ms=2_000)
    after = scene.rig.node.statistics()
    assert (after.last_index - before.last_index, after.syncs - before.syncs) == (10, 10)


@pytest.mark.parametrize("name", WATCHERS)
def test_awaited_completion_is_not_held(name):
    scene = Scene()
    WATCHERS[name](scene)
    scene.make_busy()
    assert scene.worker.has_reply(scene.report())


@pytest.mark.parametrize("name", RELEASES)
def test_held_completion_is_released(name):
    scene = Scene()
    scene.make_busy()
    report = scene.report()
    assert not scene.worker.has_reply(report)
    RELEASES[name](scene)
    assert scene.worker.reply(report).items == [0]


def test_failures_and_completions_on_a_quiet_broker_are_not_held():
    quiet, busy = Scene(), Scene()
    quiet.rig.tick()
    busy.make_busy()
    assert quiet.worker.has_reply(quiet.report())
    assert busy.worker.has_reply(busy.report(fail))


@pytest.mark.parametrize("options", [LIMITED, {"order_key": "a"}], ids=["named limit", "order key"])
def test_blocked_task_starts_without_delay(options):
    scene = Scene(**options)
    scene.client.submit(task(2, **options))
    scene.make_busy()
    scene.report()
    assert len(scene.worker.reply(scene.claim).grants) == 1


def test_limit_that_blocks_nothing_does_not_prevent_holding():
    scene = Scene(**LIMITED)
    scene.make_busy()
    assert not scene.worker.has_reply(scene.report())


def test_claim_that_joins_an_entry_requests_no_further_turn():
    scene, wakeups = Scene(), []
    scene.rig.settle()
    scene.rig.node.wake = lambda: wakeups.append(1)
    assert scene.client.submit(task(2)).index == scene.worker.reply(scene.claim).index
    assert len(wakeups) == 1
