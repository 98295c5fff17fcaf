"""The tasks of the torture run. Each payload specifies how the worker must handle the task."""

import hashlib
import json
import random
import time

import attrs

TYPES = ("work", "toil", "forge")
TYPE_WEIGHTS = (10, 10, 1)
STOP = "stop"
"""The file in the history directory that makes the clients exit."""
QUEUES = ("left", "right")
ORDERS, ANSWERS = "orders", "answers"  # queues of orders.py
PARTS = "parts"
"""The queue of child tasks, compensations and hooks. Retention purges them as soon as no other task needs them."""
PRIORITIES = (50, 150, 220)
PLANS = ("ok", "fail-once", "fail", "fatal", "slow", "release-once", "snooze-once", "stale", "crash-once")
WEIGHTS = (79, 5, 1, 1, 4, 3, 2, 3, 2)
ATTEMPTS_MAX = 4
RETRY_MS = 100
# The second holder of a "stale" task keeps it this long, so that the first holder reports meanwhile.
HOLD_SECONDS = 1.4


DELAY_MS = 1_000
EXPIRES_MS = 300
DEADLINE_MS = 1_500
CONTENT_CHARS_MAX = 4_000


@attrs.frozen
class Work:
    id: bytes
    type: str
    queue: str
    priority: int
    payload: bytes
    delay_ms: int = 0
    expires: bool = False
    deadline: bool = False
    key: str | None = None
    unique: str | None = None

    def row(self) -> list[object]:
        """Return the task as a row of a submit record in the history."""
        options = {"delay_ms": self.delay_ms, "expires": self.expires, "deadline": self.deadline}
        options |= {"key": self.key, "unique": self.unique}
        content = self.payload.decode()
        if len(content) > CONTENT_CHARS_MAX:
            content = hashlib.sha256(self.payload).hexdigest()
        is_timed = bool(self.delay_ms)
        set_options = {name: value for name, value in options.items() if value}
        return [self.id.hex(), content, self.type, self.queue, self.priority, is_timed, set_options]


def draw_work(rng: random.Random, by: str, number: int) -> Work:
    """Return a random task. One in ten has a time limit, a delay or a key, and a few are large."""
    plan = rng.choices(PLANS, WEIGHTS)[0]
    pad = "x" * rng.choices((0, 100, 2_000, 200_000), (50, 25, 25, 0.2))[0]
    payload = json.dumps({"by": by, "n": number, "plan": plan, "pad": pad}).encode()
    kind = rng.choices(("plain", "delay", "expires", "deadline", "key", "unique"), (90, 4, 1, 1, 2, 2))[0]
    return Work(
        new_id(rng),
        rng.choices(TYPES, TYPE_WEIGHTS)[0],
        rng.choice(QUEUES),
        rng.choice(PRIORITIES),
        payload,
        delay_ms=DELAY_MS if kind == "delay" else 0,
        expires=kind == "expires",
        deadline=kind == "deadline",
        key=f"{by}/{number}" if kind == "key" else None,
        unique=f"unique-{rng.randrange(5)}" if kind == "unique" else None,
    )


def new_id(rng: random.Random) -> bytes:
    """Return a UUIDv7: a 48-bit timestamp followed by random bits."""
    value = (time.time_ns() // 1_000_000) << 80 | rng.getrandbits(80)
    value = value & ~(0xF << 76) | 7 << 76
    value = value & ~(3 << 62) | 2 << 62
    return value.to_bytes(16, "big")


def body_of(id: bytes, fence: int) -> str:
    """Return an attempt's result. It contains the fencing token, which identifies the attempt."""
    return f"{id.hex()}:{fence}"
