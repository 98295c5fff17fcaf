"""The retries of a hung call leave one slot of an embedded worker to other tasks."""

import pytest

from tests.unit.worker.rig import CoreRig, create_grant
from tq.attempt.outcomes import STOPPED_OUTCOME
from tq.model.enums import SNOOZE
from tq.protocol import messages as m
from tq.protocol.grants import decode_grants
from tq.worker.attempts.stuck import POSTPONED_EVENT
from tq.worker.attempts.tracker import STOP_GRACE_MS

TIMEOUT_MS = 100


class HangingRig(CoreRig):
    fence = 0

    def hang(self, number):
        """Grant a task, let it outlast its timeout, and return its attempt, or None if it did not start."""
        self.fence += 1
        grant = create_grant(number, fence=self.fence, timeout_ms=TIMEOUT_MS)
        self.core.attempts.accept_grants(decode_grants([grant]))
        attempt = self.core.attempts.running.get(self.fence)
        self.sent = [*self.advance(TIMEOUT_MS), *self.advance(STOP_GRACE_MS)]
        return attempt


@pytest.mark.parametrize(
    ("options", "tasks", "started"),
    [
        ({"concurrency": 4}, [1, 1, 1, 1, 1], 3),
        ({"concurrency": 4}, [1, 2, 1, 2], 3),
        ({"concurrency": 4}, [1, 1, 1, 2], 4),
        ({"concurrency": 3}, [1, 1, 1], 2),
        ({"concurrency": 2}, [1, 1], 2),
        ({"concurrency": 4, "spare_threads": 2}, [1] * 7, 5),
        ({"concurrency": 4, "is_embedded": False}, [1] * 4, 4),
    ],
    ids=str,
)
def test_retry_leaves_the_last_slot_free_once_two_are_stuck(options, tasks, started):
    rig = HangingRig(**{"is_embedded": True, **options})
    rig.open()
    assert [rig.hang(number) is not None for number in tasks] == [index < started for index in range(len(tasks))]
    assert rig.events().count(POSTPONED_EVENT) == (started < len(tasks))


def test_postponed_retry_is_snoozed_and_starts_after_an_earlier_attempt_has_returned():
    rig = HangingRig(3, is_embedded=True)
    rig.open()
    first, _second, third = [rig.hang(1) for _ in range(3)]
    (report,) = [message for message in rig.sent if isinstance(message, m.TaskResult)]
    assert (third, [kind for _id, _fence, kind, _body in report.items]) == (None, [SNOOZE])
    rig.core.attempts.on_finished(first, STOPPED_OUTCOME)
    assert rig.hang(1) is not None
