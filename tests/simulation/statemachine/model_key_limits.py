"""The reference model for per-key limits. Every query scans all tasks."""

from tests.simulation.statemachine.model_rates import Bucket
from tq import limits
from tq.model.enums import FINAL_STATES, STEP_HEADER, State
from tq.model.rates import Rate, parse
from tq.model.task_spec import Spec
from tq.store import keys
lazy from tests.simulation.statemachine.model import Model, Task

Key = tuple[str, str, str]  # (kind, queue, key)


class KeyLimits:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.configured: dict[Key, int | str] = {}
        self.used: dict[Key, int] = {}
        self.buckets: dict[Key, Bucket] = {}
        self.discarded: set[Key] = set()  # The configured keys that the store lacks. The harness supplies them.
        self.timed: dict[str, tuple[bytes, int]] = {}  # Timed unique key -> (first task, expiry time)
        self.timed_types: dict[str, str] = {}  # Timed unique key -> type of its first task
        self.unique_timers: set[tuple[int, bytes]] = set()
        self.waiting: dict[object, tuple[bytes, int]] = {}  # Debounce key -> (waiting task, first submission time)
        self.replaced: dict[bytes, bytes] = {}  # Replaced task -> first task of its debounce chain
        self.chains: dict[bytes, bytes] = {}  # The same mapping, including tasks that were not replaced
        self.chain_ends: dict[bytes, bytes] = {}  # First task of a chain -> latest task

    # ---- eligibility to start ----------------------------------------------------------------------

    def can_start(self, task: Task) -> bool:
        return self.holds_order_key(task) and all(self.is_open(key) for key in keys_of(task.spec))

    def holds_order_key(self, task: Task) -> bool:
        if order_key_of(task.spec) is None:
            return True
        return self.order_key_holder(task) is task and not self.model.overruns.holds_order_key(task.spec)

    def order_key_holder(self, task: Task) -> Task | None:
        if order_key_of(task.spec) is None:
            return None
        queued = [
            other
            for other in self.model.tasks.values()
            if order_key_of(other.spec) == order_key_of(task.spec)
            and other.order_position is not None
            and other.borrows_key == task.borrows_key
        ]
        return min(queued, key=lambda other: other.order_position, default=None)

    def is_open(self, key: Key) -> bool:
        kind, queue, _ = key
        settings = self.model.settings(queue)
        if kind == "slots":
            running = [t for t in self.model.tasks.values() if t.state is State.RUNNING and key in keys_of(t.spec)]
            running += [overrun for overrun in self.model.overruns if key in keys_of(overrun.spec)]
            return len(running) < int(self.configured.get(key) or settings.get("key_concurrency") or 1)
        rate = self.rate(key)
        return rate is None or self.bucket(key).free(self.model.time, rate) > 0

    def rate(self, key: Key) -> Rate | None:
        text = self.configured.get(key) or self.model.settings(key[1]).get("key_rate")
        return parse("rate", text) if text else None

    def bucket(self, key: Key) -> Bucket:
        return self.buckets.setdefault(key, Bucket())

    def ready_ids(self) -> set[bytes]:
        """Return the pending tasks that could be granted now: the first for each combination of keys, type and
        priority.
        """
        first: dict[object, Task] = {}
        for task in self.model.tasks.values():
            if task.state is State.PENDING and self.can_start(task):
                own = keys_of(task.spec)
                lane = (own, task.lane, task.spec.priority) if own else task.spec.id
                if lane not in first or task.position < first[lane].position:
                    first[lane] = task
        return {task.spec.id for task in first.values()}

    # ---- timed unique keys -------------------------------------------------------------------------

    def timed_unique_holder(self, key: str) -> bytes | None:
        id, until = self.timed.get(key, (b"", 0))
        return id if until > self.model.time else None

    def hold(self, spec: Spec) -> None:
        if spec.unique is not None and spec.unique_ms is not None:
            until = self.model.time + spec.unique_ms
            self.timed[spec.unique[0]] = (spec.id, until)
            self.timed_types[spec.unique[0]] = spec.type
            self.unique_timers.add((until, keys.hash_key(spec.unique[0])[:16]))

    # ---- debounce ----------------------------------------------------------------------------------

    def due(self, spec: Spec) -> int:
        assert spec.debounce is not None
        _, wait, at_most = spec.debounce
        _, since = self.waiting.get(debounce_key(spec), (b"", self.model.time))
        due = self.model.time + wait
        return min(due, since + at_most) if at_most else due

    def replace_previous(self, spec: Spec) -> bytes | None:
        """Make ``spec`` the waiting task for its debounce key, and return the ID that it replaces, if any."""
        former, since = self.waiting.get(debounce_key(spec), (None, self.model.time))
        self.waiting[debounce_key(spec)] = (spec.id, since)
        if former is None:
            self.chains.pop(spec.id, None)
        else:
            self._link(former, spec.id, self.chains.get(former, former))
        return former

    def _link(self, former: bytes, successor: bytes, chain: bytes) -> None:
        self.chains[successor] = self.replaced[former] = chain
        self.chain_ends[chain] = successor

    def on_backoff(self, task: Task) -> None:
        """Let a newer debounced task replace one that has failed, now or when it arrives."""
        model, spec = self.model, task.spec
        if spec.debounce is None or task.checkpoint is not None or task.has_steps or task.unwinding:
            return
        if debounce_key(spec) not in self.waiting:
            self.replace_previous(spec)
            return
        holder, _since = self.waiting[debounce_key(spec)]
        if model.groups.group_of(task.id) is None and model.tasks[holder].created >= task.created:
            self._link(task.id, holder, self.chains.get(holder, task.id))
            model.inputs.inherit(holder, task.id)
            model.to_final(task, State.CANCELLED, "replaced")

    def release_debounce_key(self, task: Task) -> None:
        if task.spec.debounce is not None and self.waiting.get(debounce_key(task.spec), (b"",))[0] == task.spec.id:
            del self.waiting[debounce_key(task.spec)]

    def find_replacement(self, id: bytes) -> bytes:
        return self.find_replacement(self.chain_ends[self.replaced[id]]) if id in self.replaced else id

    # ---- overtaking --------------------------------------------------------------------------------

    def on_end(self, task: Task, state: State, reason: str | None) -> None:
        """Rank a task that fails, or let one that completes overtake the earlier ones."""
        if order_key_of(task.spec) is None or task.order_position is None or task.borrows_key:
            return
        rank = task.order_rank or task.order_position
        if state is State.COMPLETED:
            task.order_rank = None
            for other in self._with_same_key(task):
                other.is_overtaken |= other.order_rank is not None and other.order_rank < rank
        elif reason != "replaced" and not (task.spec.depends_on and STEP_HEADER in dict(task.spec.headers)):
            task.order_rank = rank

    def is_overtaken(self, task: Task) -> bool:
        queued = [each for each in self._with_same_key(task) if each.order_position and not each.borrows_key]
        return task.order_rank is not None and (
            task.is_overtaken or any((each.order_rank or each.order_position) > task.order_rank for each in queued)
        )

    def _with_same_key(self, task: Task) -> list[Task]:
        return [other for other in self.model.tasks.values() if order_key_of(other.spec) == order_key_of(task.spec)]

    # ---- task transitions --------------------------------------------------------------------------

    def configure(self, spec: Spec) -> None:
        for key, number in limits_of(spec):
            if number and self.configured.get(key) != number:
                self._configure_key(key, number)

    def pending(self, task: Task) -> None:
        if task.order_position is None or order_key_of(task.spec):
            task.order_position = task.order_position or (self.model.index, self.model.ordinal)
            for key, number in limits_of(task.spec):
                if number and not self.configured.get(key):
                    self._configure_key(key, number)

    def _configure_key(self, key: Key, number: int | str) -> None:
        self.configured[key], self.used[key] = number, self.model.time
        self.set_rate(key[1])

    def set_rate(self, queue: str) -> None:
        """Apply a queue's changed rate limit to the buckets of its keys."""
        for key, bucket in self.buckets.items():
            if key[1] == queue and (rate := self.rate(key)) is not None:
                bucket.adopt_rate(self.model.time, rate)

    def start(self, task: Task) -> None:
        for key in keys_of(task.spec):
            self._take(key, 1)

    def stop(self, task: Task) -> None:
        for key in keys_of(task.spec):
            if key[0] == "slots":
                self.used[key] = self.model.time

    def refund(self, task: Task) -> None:
        for key in keys_of(task.spec):
            if key[0] == "rate":
                self._take(key, -1)

    def _take(self, key: Key, count: int) -> None:
        self.used[key] = self.model.time
        rate = self.rate(key) if key[0] == "rate" else None
        if rate is not None:
            self.bucket(key).take(self.model.time, rate, count)

    def expire_unused(self) -> None:
        """Discard the settings of keys that have been unused for a long time."""
        for key in list(self.configured):
            tasks = [
                task
                for task in self.model.tasks.values()
                if task.state not in FINAL_STATES and key in keys_of(task.spec)
            ]
            is_overrun = key[0] == "slots" and any(key in keys_of(each.spec) for each in self.model.overruns)
            is_busy = is_overrun or any(
                (task.state is State.PENDING and self.holds_order_key(task))
                or (task.state is State.RUNNING and key[0] == "slots")
                for task in tasks
            )
            # A shortened period applies when the state machine next looks at the key, which is not specified.
            keep_ms = limits.TOMBSTONE_KEEP_MS_DEFAULT
            if key in self.discarded:
                keep_ms = self.model.cluster_settings.tombstone_keep_ms
            if not is_busy and self.used[key] + keep_ms <= self.model.time:
                del self.configured[key]


def limits_of(spec: Spec) -> list[tuple[Key, int | str]]:
    key_limits: list[tuple[Key, int | str]] = []
    if spec.concurrency_key is not None:
        key_limits.append((("slots", spec.queue, spec.concurrency_key[0]), spec.concurrency_key[1]))
    if spec.rate_key is not None:
        key_limits.append((("rate", spec.queue, spec.rate_key[0]), spec.rate_key[1]))
    return key_limits


def keys_of(spec: Spec) -> tuple[Key, ...]:
    return tuple([key for key, _ in limits_of(spec)])


def order_key_of(spec: Spec) -> object:
    """Return what the tasks that run in order share, or None."""
    if spec.order_key is not None:
        return spec.queue, spec.order_key
    return None if spec.debounce is None else debounce_key(spec)


def debounce_key(spec: Spec) -> object:
    """Return the key shared by tasks that replace each other."""
    assert spec.debounce is not None
    return spec.queue, spec.type, spec.debounce[0]
