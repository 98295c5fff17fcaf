"""A single broker under a random workload and random faults.

The power fails at any write or sync. The process is killed, stopped or paused, the wall clock jumps, the disk fails or
fills up, the store's map fills up, and connections are reset or stop reading. All work is then finished, and the
history checker validates what the clients and workers observed. Whenever the broker is idle, its in-memory state must
match its store, and no claim may wait while a matching task is ready.

A failure prints its seed. ``make sim KIND=broker`` reruns seeds or runs new ones. TQ_LONG=1 also tests mutations that
are rarely triggered.
"""

import itertools
import os
from typing import Any

import pytest

from tests.simulation.cluster.broker_scenario import Run, run_seed
from tq.broker.core.connection import Connection
from tq.broker.leader.claims import ClaimManager, ParkedClaim
from tq.broker.replica.applier import Applier
from tq.broker.replica.events import EventStream
from tq.errors import DataDamaged
from tq.protocol import messages as m
from tq.sim.disk import SimDisk
from tq.statemachine.attempts import checkpoint
from tq.statemachine.event_batch import EventBatch
from tq.statemachine.queues import queue_settings, update_settings
from tq.statemachine.queues.queue_settings import QueueSettings, QueueSettingsIndex
from tq.statemachine.results import ApplyResult
from tq.statemachine.tasks import submit
from tq.statemachine.views import queries

LONG = os.environ.get("TQ_LONG") == "1"
SEEDS = range(3)


pytestmark = pytest.mark.usefixtures("quiet")


@pytest.mark.parametrize("seed", SEEDS)
def test_random_runs(seed):
    run = run_seed(seed)
    assert len(run.workload.ids) > 100, "little was submitted"
    assert run.listener.events > 100, "little was heard"
    assert run.queues.seen["pauses"] > 3, "hardly a queue was paused"
    assert run.queues.seen["created under a bound"] > 10, "hardly a queue was bounded"


def test_same_seed_gives_same_run():
    first, second = Run(4, 80), Run(4, 80)
    first.play()
    second.play()
    assert first.workload.recorder.lines == second.workload.recorder.lines


# ---- mutations that prove that the simulation detects bugs --------------------------------------------


def _skip_syncs(patch: pytest.MonkeyPatch) -> None:
    """Acknowledge writes before they are durable."""
    patch.setattr(SimDisk, "should_skip_sync", lambda self: True)


def _drop_responses(patch: pytest.MonkeyPatch) -> None:
    send, count = Connection.send, itertools.count()
    patch.setattr(Connection, "send", lambda self, message: next(count) % 40 == 39 or send(self, message))


def _granted_twice(patch: pytest.MonkeyPatch) -> None:
    """Send another worker's grants to a worker that should receive none."""
    send_grants = Connection.send_grants
    last: list[list[Any]] = []

    def twice(self: Connection, rid: int, index: int, session: bytes, grants: list[Any], *_details: object) -> None:
        if grants:
            last[:] = grants[:1]
        send_grants(self, rid, index, session, grants or list(last))

    patch.setattr(Connection, "send_grants", twice)


def _repeat_effects(patch: pytest.MonkeyPatch) -> None:
    """Emit effects again during the replay that follows a full LMDB map."""
    replay = Applier._grow_and_replay

    def loud(self: Applier) -> None:
        first = self.store.checkpointed_index + 1
        replay(self)
        for entry in self._read_log(first, self.applied_index + 1):
            if entry.data:
                time_ms = self.machine.time_ms
                again = EventBatch()
                again.add(0, b"again".ljust(16), 0, 0, 0)
                self._on_applied(entry, ApplyResult(entry.index, time_ms, again))

    patch.setattr(Applier, "_grow_and_replay", loud)


def _skip_waking_claims(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ClaimManager, "on_tasks_ready", lambda self, ready: None)


def _skip_waking_for_remaining_tasks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ClaimManager, "wake_for_remaining", lambda self: None)


def _leases_are_forgotten_at_a_restart(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(queries, "iter_leases", lambda txn: iter(()))


def _claims_outlive_their_connection(patch: pytest.MonkeyPatch) -> None:
    park = ClaimManager._park

    def forgetful(self: ClaimManager, waiting: ParkedClaim, left_ms: int) -> None:
        park(self, waiting, left_ms)
        waiting.requester.on_close.pop(waiting, None)

    patch.setattr(ClaimManager, "_park", forgetful)


def _report_stale_outcomes_as_applied(patch: pytest.MonkeyPatch) -> None:
    send = Connection.send

    def polite(self: Connection, message: m.Message) -> bool:
        if isinstance(message, m.ResultReply):
            message = m.ResultReply(message.rid, message.index, [0] * len(message.items))
        return send(self, message)

    patch.setattr(Connection, "send", polite)


def _replies_at_an_old_index(patch: pytest.MonkeyPatch) -> None:
    send = Connection.send

    def old(self: Connection, message: m.Message) -> bool:
        return send(
            self, m.SubmitReply(message.rid, 1, message.items) if isinstance(message, m.SubmitReply) else message
        )

    patch.setattr(Connection, "send", old)


def _skip_responses_at_stop(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ClaimManager, "stop", lambda self: None)


def _report_replay_as_complete(patch: pytest.MonkeyPatch) -> None:
    subscribe = EventStream.subscribe
    patch.setattr(EventStream, "subscribe", lambda self, *fields: subscribe(self, *fields) or True)


def _paused_queues_are_served(patch: pytest.MonkeyPatch) -> None:
    lay_out = QueueSettingsIndex._index

    def forgetful(self: QueueSettingsIndex, number: int, settings: QueueSettings) -> None:
        lay_out(self, number, settings)
        self.paused.clear()

    patch.setattr(QueueSettingsIndex, "_index", forgetful)


def _full_queues_take_one_more(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(submit, "_queue_length", lambda entry, counted: max(0, sum(map(entry.counts.value, counted)) - 1))


def _skip_waking_on_resume(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(update_settings, "_wake_claims", lambda entry, number: None)


def _settings_of_queues_are_forgotten_at_a_restart(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(queue_settings, "read_all", lambda txn: {})


def _accept_stale_checkpoints(patch: pytest.MonkeyPatch) -> None:
    head = checkpoint._HEADER

    class Forgetful:
        size, pack = head.size, head.pack

        @staticmethod
        def unpack_from(raw: bytes) -> tuple[int, int, bool]:
            return 0, 0, head.unpack_from(raw)[2]

    patch.setattr(checkpoint, "_HEADER", Forgetful)


def _omit_checkpoints_from_grants(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(checkpoint, "load", lambda txn, task: None)


def _pages_skip_a_task(patch: pytest.MonkeyPatch) -> None:
    list_tasks = queries.list_tasks

    def skipping(*fields: Any, **more: Any) -> Any:
        tasks, cursor = list_tasks(*fields, **more)
        return tasks[: 1 if len(tasks) == 2 else None], cursor

    patch.setattr(queries, "list_tasks", skipping)


PLANTS = (
    _accept_stale_checkpoints,
    _omit_checkpoints_from_grants,
    _pages_skip_a_task,
    _skip_syncs,
    _report_replay_as_complete,
    _drop_responses,
    _granted_twice,
    _skip_waking_claims,
    _leases_are_forgotten_at_a_restart,
    _report_stale_outcomes_as_applied,
    _skip_responses_at_stop,
    _paused_queues_are_served,
    _full_queues_take_one_more,
    _skip_waking_on_resume,
    _settings_of_queues_are_forgotten_at_a_restart,
)
RARE_PLANTS = (
    _repeat_effects,
    _skip_waking_for_remaining_tasks,
    _claims_outlive_their_connection,
    _replies_at_an_old_index,
)


def _is_detected(seeds: int) -> bool:
    for seed in range(seeds):
        try:
            run_seed(seed, 300)
        except AssertionError, DataDamaged:  # Other errors can mean that the mutation no longer fits the code.
            return True
    return False


@pytest.mark.parametrize("plant", PLANTS, ids=lambda plant: plant.__name__.strip("_"))
def test_mutation_is_detected(plant, monkeypatch):
    plant(monkeypatch)
    assert _is_detected(30), "none of 30 runs detected the mutation"


@pytest.mark.skipif(not LONG, reason="TQ_LONG is not set")
@pytest.mark.parametrize("plant", RARE_PLANTS, ids=lambda plant: plant.__name__.strip("_"))
def test_rare_mutation_is_detected(plant, monkeypatch):
    plant(monkeypatch)
    assert _is_detected(80), "eighty runs have not noticed"
