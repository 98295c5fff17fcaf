"""An upgrade never repeats the calls of a fan-out whose submission a crash of an earlier release has interrupted."""

import json
from collections import Counter

import pytest

from tests.integration.cluster.processes import eventually, tq
from tests.integration.upgrade import released
from tests.integration.upgrade.versions import HERE, SETTINGS, WAIT_S, run, use_version
from tq import Client

MEMBER_COUNT = 999
LEASES = {"leases": {"lease_ms": 6000, "heartbeat_ms": 1000}}
SUBMIT = "import fan_out, sys; print(fan_out.app.tasks[sys.argv[1]].submit().id)"
COUNT_WAITING = "import sys, tq; print(len(tq.Client(sys.argv[1]).list(type='plain', state='waiting').tasks))"
WITHOUT_PLANS = released.RELEASES[1 : released.RELEASES.index(released.FIFTEENTH)]
IN_CI = (released.NINTH, released.FOURTEENTH)
"""The last releases without and with a record of each workflow."""


class Site:
    """A broker that runs a release until ``upgrade``."""

    def __init__(self, sandbox, old, settings=LEASES, **environ):
        self.sandbox, self.old, self.environ = sandbox, old, environ
        self.broker = sandbox.broker(SETTINGS | settings)
        use_version(self.broker, old)
        self.broker.start_ready()

    def submit(self, name):
        return run(SUBMIT, self.broker.address, self.old.code, [name]).strip()

    def start_old_worker(self, **environ):
        arguments = ("fan_out", "--queues", "default")
        worker = self.sandbox.worker(
            self.broker, *arguments, path=[self.old.code, HERE], environ=self.environ | environ
        )
        worker.start()
        return worker

    def interrupt(self, name, moment):
        id = self.submit(name)
        worker = self.start_old_worker(CRASH=moment)
        assert worker.wait(WAIT_S) == -9, worker.tail()
        return id

    def upgrade(self, queues="default,parts"):
        self.broker.kill()
        use_version(self.broker, None)
        self.broker.start_ready()
        self.start_worker(queues)
        return Client(self.broker.address, timeout=WAIT_S)

    def start_worker(self, queues):
        self.sandbox.worker(self.broker, "fan_out", "--queues", queues, path=[HERE]).start()


def count_parts(client):
    return Counter(task.type for task in client.list_all(queue="parts"))


def assert_completes(client, id):
    task = client.wait(id, WAIT_S)
    assert (task.state, json.loads(task.result or "null")) == ("completed", sum(range(MEMBER_COUNT))), task.error


@pytest.mark.parametrize(
    ("commit", "environ"),
    [
        pytest.param(released.NINTH.commit, {"EDITION": "1"}, id="IDs derived from the task's"),
        *(
            pytest.param(release.commit, {}, id=release.commit, marks=() if release in IN_CI else pytest.mark.release)
            for release in WITHOUT_PLANS
        ),
    ],
)
def test_plain_task_dies_instead_of_submitting_again(sandbox, unpack_release, commit, environ):
    site = Site(sandbox, unpack_release(released.find(commit)), **environ)
    id = site.interrupt("plain", "after")
    with site.upgrade() as client:
        task = client.wait(id, WAIT_S)
        assert (task.state, task.reason, "twice" in task.error[1]) == ("dead", "permanent", True)
        assert count_parts(client) == {"member": MEMBER_COUNT, "total": 1}
        advice = tq("explain", id, brokers=site.broker.address).stdout
        assert ("tq retry" in advice, f"tq run-again {id}" in advice) == (False, True)

        client.retry(id)
        assert client.wait(id, WAIT_S).state == "dead"
        assert count_parts(client) == {"member": MEMBER_COUNT, "total": 1}
        assert_completes(client, client.run_again(id).id)


@pytest.mark.parametrize("commit", [release.commit for release in IN_CI])
def test_durable_task_submits_the_rest(sandbox, unpack_release, commit):
    site = Site(sandbox, unpack_release(released.find(commit)), EDITION="1")
    id = site.interrupt("durable", "after")
    with site.upgrade() as client:
        assert_completes(client, id)
        assert count_parts(client) == {"member": MEMBER_COUNT, "total": 1, "report": 1}


def test_task_that_submitted_nothing_runs_although_another_task_waits_for_the_same_calls(sandbox, unpack_release):
    site = Site(sandbox, unpack_release(released.NINTH), settings={})  # The lease outlasts the other submission.
    ids = [site.interrupt("plain", "before"), site.submit("plain")]
    worker = site.start_old_worker()
    eventually("a fan-out is reported", lambda: int(run(COUNT_WAITING, site.broker.address, site.old.code)), worker)
    worker.kill()
    with site.upgrade("default") as client:
        eventually("it has run again", lambda: client.get(ids[0]).state in ("waiting", "dead"), site.broker, WAIT_S)
        site.start_worker("parts")
        for id in ids:
            assert_completes(client, id)
        assert count_parts(client) == {"member": 2 * MEMBER_COUNT, "total": 2, "report": 2}
