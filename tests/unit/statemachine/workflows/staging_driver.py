"""A driver whose task ``OWNER`` returns groups, request by request."""

from tests.unit.statemachine.driver import id_of
from tests.unit.statemachine.limits.limit_driver import LimitDriver
from tq.errors import RateLimited
from tq.model.enums import Outcome
from tq.model.task_spec import Spec, encode
from tq.model.workflow_parts import DELEGATED_STRICT_GROUP, PartRole
from tq.sim.checkers.groups import check_groups
from tq.sim.checkers.staging import check_staging
from tq.statemachine import commands as c
from tq.statemachine.log_formats import FORMAT
from tq.statemachine.salvage.rows import read_tasks
from tq.statemachine.views import queries

OWNER = 1
OPEN_MS = 3_600_000


class StagingDriver(LimitDriver):
    """``OWNER`` is running when the driver has been created. Members have the type ``other``."""

    def __init__(self, format_=FORMAT):
        super().__init__(format_)
        self.add([OWNER])
        assert self.start() == [OWNER]

    def request(self, group, members, *, is_first=True, is_last=True, options=lambda _n: {}):
        """Return the command for one request of a group."""
        specs = [encode(Spec(id_of(n), "other", b"", **options(n))) for n in members]
        groups = [
            [id_of(group), "group" if is_first else None, None if is_last else OPEN_MS, list(map(id_of, members)), []]
        ]
        parts = [[len(specs), int(PartRole.STEP)]] if is_first else []
        batch = [id_of(group), int(not is_first), parts, is_last, [id_of(OWNER), self.fences[OWNER]]]
        return c.SubmitParts(specs, True, [], groups, batch=batch)

    def send(self, group, members, **fields):
        """Send a request, again after a deletion if necessary, and return the response."""
        command = self.request(group, members, **fields)
        if not isinstance(response := self.execute(command), RateLimited):
            return response
        self.settle_work()
        return self.execute(command)

    def report_workflow(self, group):
        return self.end(OWNER, Outcome.FOLLOW, [id_of(group), DELEGATED_STRICT_GROUP])

    def crash(self):
        self.execute(c.LeasesExpire([[id_of(OWNER), self.fences[OWNER]]]))

    def settle_work(self):
        while queries.has_workflow_work(self.txn):
            self.apply(c.DependentsStep())
            self.check()

    def states(self):
        """Return the state of every task but the owner, by its number."""
        states = {int.from_bytes(task.id): task.state.name.lower() for task in read_tasks(self.txn)}
        return {n: state for n, state in states.items() if n != OWNER}

    def check(self):
        assert [*check_staging(self.txn), *check_groups(self.txn)] == []
