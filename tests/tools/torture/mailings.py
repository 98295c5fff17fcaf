"""A plain task that returns another group in each attempt, and whose attempts often fail before they report it.

Its effects are recorded in the ledger of orders.py. The rule is:

    staged    A mailing completes, and no member runs if its attempt saw it staged and then failed.
"""

from __future__ import annotations

import random
import uuid
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from tests.tools.torture import work
from tests.tools.torture.ledger import Ledger
from tq import App, Client, Context, Middleware, Outcome, Retry, Task, TqError, current, group
from tq.sim.checkers.history import Violation

TYPE: Final = "mail-out"
RECIPIENTS: Final = 5


class LoseReport(Middleware):
    """Fails half of the attempts that have submitted a mailing's group."""

    def __init__(self, ledger: Ledger, rng: random.Random) -> None:
        self._ledger, self._rng = ledger, rng
        self.app: App | None = None

    def after(self, ctx: Context, outcome: Outcome) -> None:
        if ctx.type != TYPE or outcome.error is not None or self._rng.random() < 0.5:
            return
        assert self.app is not None
        # A run that only takes the group's result has no such member, and an older log format stages nothing.
        id = _member_id(ctx.id, ctx.fence, 0)
        if [task.reason for task in self.app.client.list(id_prefix=uuid.UUID(id).hex).tasks] == ["staged"]:
            self._ledger.write("unreported", mailing=ctx.id, fence=ctx.fence)
            raise ConnectionError("the commit has failed")


def declare(app: App, ledger: Ledger, retry: Retry) -> Task[[], Any]:
    @app.task(name="deliver", queue=work.PARTS, retry=retry)
    def deliver(mailing: str, fence: int) -> None:
        ledger.write("delivered", mailing=mailing, fence=fence)

    @app.task(name=TYPE, queue=work.ORDERS, retry=retry)
    def mail_out() -> Any:
        id, fence = current().id, current().fence
        return group(deliver.options(id=_member_id(id, fence, number)).task(id, fence) for number in range(RECIPIENTS))

    return mail_out


def _member_id(mailing: str, fence: int, number: int) -> str:
    return str(uuid.uuid5(uuid.UUID(mailing), f"{fence} {number}"))


def submit(mail_out: Task[[], Any], ledger: Ledger) -> None:
    try:
        ledger.write("mailing", mailing=mail_out.submit().id)
    except TqError:
        return  # The outcome is unknown.


def check(client: Client, lines: Sequence[Mapping[str, Any]]) -> Iterator[Violation]:
    unreported, delivered = (
        {(line["mailing"], line["fence"]) for line in lines if line["what"] == what}
        for what in ("unreported", "delivered")
    )
    for id, fence in sorted(unreported & delivered):
        yield Violation("staged", id, f"a member of the unreported attempt with fence {fence} has run")
    for id in [line["mailing"] for line in lines if line["what"] == "mailing"]:
        if (state := client.get(id).state) != "completed":
            yield Violation("staged", id, f"the mailing is {state}")
