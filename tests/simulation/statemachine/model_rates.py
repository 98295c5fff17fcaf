"""The reference model for queue limits. A rate limit is a list with the time at which each start is paid off."""

from fractions import Fraction

from tq.model.enums import State
from tq.model.rates import Rate, parse
lazy from tests.simulation.statemachine.model import Model, Task

UNLIMITED = 10**9


class Bucket:
    """A token bucket. ``owed`` is the number of milliseconds of capacity already consumed at ``time``."""

    def __init__(self) -> None:
        self.owed = Fraction(0)
        self.time = 0

    def at(self, now: int) -> Fraction:
        return max(Fraction(0), self.owed - (now - self.time))

    def take(self, now: int, rate: Rate, count: int) -> None:
        self.owed, self.time = max(-Fraction(now), self.at(now) + count * interval(rate)), now

    def adopt_rate(self, now: int, rate: Rate) -> None:
        """Switch to a new rate, capping the debt at that rate's burst."""
        self.owed, self.time = min(self.owed - (now - self.time), burst(rate) * interval(rate)), now

    def free(self, now: int, rate: Rate) -> int:
        return int(burst(rate) - self.at(now) / interval(rate)) if self.at(now) < burst(rate) * interval(rate) else 0


def burst(rate: Rate) -> int:
    return rate.burst if "burst" in str(rate) else min(rate.burst, max(1, rate.starts // 10))


def interval(rate: Rate) -> Fraction:
    """Return the milliseconds between starts, rounded up to whole nanoseconds."""
    starts = rate.starts if "burst" in str(rate) else rate.starts - burst(rate) + 1
    return Fraction(-(-rate.per_ms * 1_000_000 // starts), 1_000_000)


class QueueLimits:
    def __init__(self, model: Model) -> None:
        self.model = model
        self.buckets: dict[str, Bucket] = {}
        self.timer_ms: dict[str, int] = {}  # Queue -> timer due time

    def capacity(self, queue: str) -> int:
        settings = self.model.settings(queue)
        free = UNLIMITED
        if "concurrency" in settings:
            running = [t for t in self.model.tasks.values() if t.state is State.RUNNING and t.spec.queue == queue]
            free = max(
                0,
                settings["concurrency"]
                - len(running)
                - sum(each.is_in_queue and each.spec.queue == queue for each in self.model.overruns),
            )
        if "rate" in settings:
            free = min(free, self.bucket(queue).free(self.model.time, parse("rate", settings["rate"])))
        return free

    def bucket(self, queue: str) -> Bucket:
        return self.buckets.setdefault(queue, Bucket())

    def start(self, task: Task, count: int = 1) -> None:
        queue = task.spec.queue
        if rate := self.model.settings(queue).get("rate"):
            self.bucket(queue).take(self.model.time, parse("rate", rate), count)

    def refund(self, task: Task) -> None:
        self.start(task, -1)

    def set_rate(self, queue: str, rate: str | None) -> None:
        self.timer_ms.pop(queue, None)
        if rate is None:
            self.buckets.pop(queue, None)
        else:
            self.bucket(queue).adopt_rate(self.model.time, parse("rate", rate))

    # ---- timers: one for each queue whose rate limit blocks tasks -----------------------------------

    def set_timers(self) -> None:
        if not any("rate" in settings for settings in self.model.queues.values()):
            return
        ready = {self.model.tasks[id].spec.queue for id in self.model.key_limits.ready_ids()}
        for queue, settings in self.model.queues.items():
            rate = parse("rate", settings["rate"]) if "rate" in settings else None
            if (
                rate
                and queue in ready
                and queue not in self.timer_ms
                and not self.bucket(queue).free(self.model.time, rate)
            ):
                bucket = self.bucket(queue)
                at = bucket.time + bucket.owed - (burst(rate) - 1) * interval(rate)
                self.timer_ms[queue] = -(-at.numerator // at.denominator)

    def timers(self) -> list[tuple[int, bytes]]:
        return [(time, self.model.queue_id(queue)) for queue, time in self.timer_ms.items()]

    def fire_timer(self, id: bytes) -> None:
        del self.timer_ms[next(queue for queue in self.timer_ms if self.model.queue_id(queue) == id)]
