"""An independent record of the orders' effects (see orders.py), and the checks on it after all work has finished.

All processes append whole lines to one file, so the lines are in chronological order. A violation names its rule:

    ended     An accepted order finished. It is dead only if planned, and cancelled only if requested.
    paid      A completed order's effects exist once. Any other order's are compensated, last step first.
    again     No step ran under a higher fencing token than a later step, which starts after its result is stored.
    locked    An order that did any work under its lock released it, under one key and after that work.
    answer    A promise has one value, and the order that awaited it received that value.
"""

import itertools
import json
import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import attrs

from tq.sim.checkers.history import Violation

FILE = "ledger"
STEPS = ("draw", "charge", "send")
"""The steps of an order, in sequence."""
UNDONE = ("charge", "book")
SOLD, LOST, SOLD_OUT, FRAIL = PLANS = ("sold", "lost", "sold out", "frail")
"""What becomes of an order. Lost: it fails for good when it has done all that there is to undo. Sold out: a task fails
for which it waits. Frail: one failure ends it, and it is retried until it completes."""


class Ledger:
    """Appends events: ordered, accepted, cancelling, answering, answered, refused, ran, undone and unlocked.

    documents.py adds events that have a ``document`` instead of an ``order``.
    """

    def __init__(self, folder: Path) -> None:
        self._file = os.open(folder / FILE, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)

    def write(self, what: str, **facts: Any) -> None:
        os.write(self._file, json.dumps({"what": what, **facts}, separators=(",", ":")).encode() + b"\n")


@attrs.frozen
class End:
    """An order's final state according to the broker, and its return value."""

    state: str
    reason: str | None = None
    result: list[str] | None = None


def read(folder: Path) -> list[dict[str, Any]]:
    file = folder / FILE
    return [json.loads(line) for line in file.read_text("utf-8").splitlines()] if file.exists() else []


def check(lines: Iterable[Mapping[str, Any]], ends: Mapping[str, End]) -> Iterator[Violation]:
    """Yield the violations in a ledger. ``ends`` has the final state of each existing order, by ID."""
    answers = _Answers()
    orders: defaultdict[str, list[Mapping[str, Any]]] = defaultdict(list)
    for line in lines:
        if "order" in line:
            orders[line["order"]].append(line)
        else:
            answers.add(line)
    yield from answers.twice()
    for order, order_lines in orders.items():
        ordered = next(line for line in order_lines if line["what"] == "ordered")
        end = ends.get(ordered["id"])
        events = {line["what"] for line in order_lines}
        if end is None:
            if "accepted" in events:
                yield Violation("ended", order, "was accepted, but does not exist at the end")
            continue
        yield from _ended(order, ordered["plan"], end, events)
        yield from _paid(order, end, order_lines)
        yield from _again(order, order_lines)
        if not (ordered.get("is_mixed") and "cancelling" in events):  # Only log format 15 unwinds a cancelled task.
            yield from _locked(order, order_lines)
        if end.result is not None:
            yield from answers.check(order, ordered["promise"], *end.result[2:])


def _ended(order: str, plan: str, end: End, events: set[str]) -> Iterator[Violation]:
    allowed = {"completed" if plan in (SOLD, FRAIL) else "permanent"}
    if "cancelling" in events:
        allowed |= {"cancelled", "attempts"} if plan == FRAIL else {"cancelled"}
    if (end.reason if end.state == "dead" else end.state) not in allowed:
        yield Violation("ended", order, f"{end.state}, reason {end.reason}, and its plan is {plan!r}")


def _paid(order: str, end: End, order_lines: list[Mapping[str, Any]]) -> Iterator[Violation]:
    done = {
        name: {line["key"] for line in order_lines if line["what"] == "ran" and line["step"] == name} for name in UNDONE
    }
    undone = {
        name: [line for line in order_lines if line["what"] == "undone" and line["step"] == name] for name in UNDONE
    }
    for name in UNDONE:
        compensated_keys = {line["key"] for line in undone[name]}
        if len(done[name] | compensated_keys) > 1:
            yield Violation("paid", order, f"{name} has several keys: {sorted(done[name] | compensated_keys)}")
        elif end.state == "completed" and (compensated_keys or not done[name]):
            yield Violation(
                "paid", order, f"it completed, and {name} was {'compensated' if compensated_keys else 'not done'}"
            )
        elif end.state != "completed" and not done[name] <= compensated_keys:
            yield Violation("paid", order, f"it is {end.state}, and {name} was not compensated")
    positions = [order_lines.index(undone[name][0]) for name in reversed(UNDONE) if undone[name]]
    if positions != sorted(positions):
        yield Violation("paid", order, "compensations ran in step order")
    tokens = {line["token"] for line in order_lines if "token" in line}
    receipts = {line["receipt"] for line in order_lines if line.get("receipt") is not None}
    if end.result is not None:
        tokens.add(end.result[0])
        receipts.add(end.result[1])
    if len(tokens) > 1 or len(receipts) > 1:
        yield Violation("paid", order, f"a stored step result changed: {sorted(tokens)}, {sorted(receipts)}")


def _again(order: str, order_lines: list[Mapping[str, Any]]) -> Iterator[Violation]:
    fences = {
        name: [line["fence"] for line in order_lines if line["what"] == "ran" and line["step"] == name]
        for name in STEPS
    }
    for earlier, later in itertools.combinations(STEPS, 2):
        if fences[earlier] and fences[later] and max(fences[earlier]) > min(fences[later]):
            yield Violation(
                "again", order, f"{earlier} ran under {max(fences[earlier])}, {later} under {min(fences[later])}"
            )


def _locked(order: str, order_lines: list[Mapping[str, Any]]) -> Iterator[Violation]:
    runs = [line for line in order_lines if line["what"] == "ran"]
    work_fences = [line["fence"] for line in runs if line["step"] in STEPS]
    if not work_fences or all(line["step"] != "lock" for line in runs):
        return
    releases = [line for line in runs if line["step"] == "unlock"]
    if all(line["what"] != "unlocked" for line in order_lines):
        yield Violation("locked", order, "its lock was never released")
    elif len(keys := {line["key"] for line in releases}) > 1:
        yield Violation("locked", order, f"its lock was released under several keys: {sorted(keys)}")
    elif max(work_fences) > (fence := min(line["fence"] for line in releases)):
        yield Violation("locked", order, f"it released its lock under {fence}, and worked under {max(work_fences)}")


class _Answers:
    def __init__(self) -> None:
        self._promises: dict[str, str] = {}  # text -> promise
        self._acknowledged: defaultdict[str, set[str]] = defaultdict(set)  # promise -> texts
        self._taken: dict[str, str] = {}  # text -> order

    def add(self, line: Mapping[str, Any]) -> None:
        if line["what"] == "answering":
            self._promises[line["text"]] = line["promise"]
        elif line["what"] == "answered":
            self._acknowledged[line["promise"]].add(line["text"])

    def twice(self) -> Iterator[Violation]:
        for promise, texts in self._acknowledged.items():
            if len(texts) > 1:
                yield Violation("answer", promise, f"{len(texts)} answers were acknowledged: {sorted(texts)}")

    def check(self, order: str, delivered: str, *texts: str) -> Iterator[Violation]:
        """Check the values that an order received: first for its own promise, then for the keyed ``delivered``."""
        promises = [self._promises.get(text, "") for text in texts]
        if not all(promises) or promises[1] != delivered or promises[0] == delivered:
            yield Violation("answer", order, f"got {texts}, which were sent to {promises}")
        for promise, text in zip(promises, texts, strict=True):
            if not self._acknowledged[promise] <= {text}:
                yield Violation("answer", order, f"got {text!r}, acknowledged was {self._acknowledged[promise]}")
            if self._taken.setdefault(text, order) != order:
                yield Violation("answer", order, f"got {text!r}, as {self._taken[text]} did")
