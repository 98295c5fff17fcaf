"""A driver for the tests of named limits."""

from tests.unit.statemachine.driver import SESSION, Driver, id_of
from tq.model.enums import Feature, Outcome
from tq.model.named_limits import AcquireOutcome, LimitUse, Settlement, uses_to_wire
from tq.statemachine import commands as c
from tq.statemachine.views import limit_views, queries

GRANTED, WAITING, STALE = AcquireOutcome
QUEUES = ("default", "a", "b")


def use(name="api", key=None, cost=1):
    return LimitUse(name, key, cost)


class LimitDriver(Driver):
    """Has a session that declares limits, given as ``name=(kind, value)``. Tasks are identified by their numbers."""

    def __init__(self, **declared):
        super().__init__()
        self.fences = {}
        self.open_session(types=("echo", "other", *Feature), queues=QUEUES)
        assert self.declare(**declared) is None

    def declare(self, session=SESSION, **declared):
        return self.execute(c.LimitsDeclare(session, [[name, *value] for name, value in declared.items()]))

    def add(self, numbers, *uses, **fields):
        assert set(self.submit(*numbers, limits=uses, **fields)) == {0}

    def start(self, max_n=100, *queues, session=SESSION):
        granted = {int.from_bytes(id): fence for id, fence in self.claim(max_n, queues, session)}
        self.fences |= granted
        return list(granted)

    def end(self, n, outcome=Outcome.COMPLETE, body=None):
        return self.report(id_of(n), self.fences[n], outcome, ["", b""] if outcome is Outcome.COMPLETE else body)

    def acquire(self, n, number, *uses):
        return self.execute(c.LimitsAcquire(id_of(n), self.fences[n], number, uses_to_wire(uses), "step"))

    def settle(self, n, number=0, **fields):
        _time_ms, [delay_ms] = self.execute(
            c.LimitsSettle([Settlement(id_of(n), self.fences[n], number, **fields).to_wire()])
        )
        return delay_ms

    def wait(self, ms):
        """Let time pass, fire the due timers, and return whether they made any task claimable."""
        self.now_ms += ms
        ready = {}
        for kind in (c.Timer.DUE, c.Timer.WAKE, c.Timer.KEYS_SET, c.Timer.KEY_LIMIT):
            while (due_ms := queries.next_due_ms(self.txn, kind, self.settings)) and due_ms <= self.now_ms:
                ready |= self.apply(c.Advance(int(kind), 500, 0)).ready
        return bool(ready)

    def limit(self, name="api", key=None):
        return limit_views.read_limit(self.txn, name, self.now_ms, key)
