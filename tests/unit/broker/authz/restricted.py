"""Fixtures for an API key that is restricted to some queues."""

from tests.unit.broker.authn.guarded import ADMIN, Guarded, make_key
from tests.unit.broker.rig import Peer, task, task_id

VISIBLE, OTHER = task_id(1), task_id(2)


class Both:
    """Task 1 is in the queue mail.a, and task 2 is in the queue secret."""

    def __init__(self) -> None:
        self.rig = Guarded()
        self.admin = self.rig.connect_with_key(ADMIN)
        self.admin.submit(task(1, queue="mail.a"), task(2, queue="secret", unique=("u", 1), idempotency_key="k"))
        key = make_key(self.admin, "ana", "submit", "read", "work", "operate", queues=["mail.*"])
        self.ana: Peer = self.rig.connect_with_key(key)
