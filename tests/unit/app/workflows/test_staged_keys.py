"""The order keys and IDs of staged tasks work as those of other tasks do."""

from contextlib import suppress
from uuid import UUID

import pytest

from tests.unit.app.workflows.campaigns import SHAPES, USERS, campaign, finish, kill, small_batches
from tq import NotFound, current, group

__all__ = ["small_batches"]


@pytest.mark.parametrize("options", [{}, {"deadline": 500}, {"expires_in": 500}], ids=str)
@pytest.mark.parametrize("has_holder", [False, True])
def test_activated_tasks_wait_for_their_turn_under_an_order_key(options, has_holder):
    def shape(_send, users):
        return group(slow.options(order_key="all", **options).task(user) for user in users)

    with campaign(shape, after=0) as rig:

        @rig.app.task(name="slow", queue="send")
        def slow(user: int) -> None:
            rig.sent.append(user)
            current().wait_cancelled(1)
            rig.sent.append(user)

        if has_holder:
            slow.options(order_key="all").submit(99)
        rig.plan.submit()
        finish(rig)
        assert rig.sent == [user for user in [99] * has_holder + USERS for _ in range(2)]


def test_retry_can_leave_out_the_calls_that_already_exist():
    def exists(user):
        with suppress(NotFound):
            return rig.app.handle(UUID(int=user + 1)).status()

    def shape(send, users):
        return SHAPES["ids"](send, [user for user in users if not exists(user)])

    with campaign(shape, kill, after=len(USERS), audiences=(USERS, [*USERS, 10])) as rig:
        rig.plan.submit()
        finish(rig)
        assert (sorted(rig.sent), rig.runs) == ([*USERS, 10], 2)
