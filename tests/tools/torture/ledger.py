"""The books of the orders (orders.py), outside of tq: what was asked for, done, given back and answered; and whether
they add up when all work has ended.

All processes write to one file, a line at a time, so its lines stand in the order in which things happened. Rules (the
names stand in a breach):

    ended     an accepted order has ended: dead only if its plan says so, cancelled only if somebody asked for it
    paid      what an order did is there once if it completed, and given back if not, the last step first
    again     no step ran again under a later fence than one behind it, which begins when its result is stored
    answer    a promise has one answer, and who waited got that one
"""

from __future__ import annotations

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
"""As an order takes them, one after the other."""
UNDONE = ("charge", "book")
SOLD, LOST, SOLD_OUT, FRAIL = PLANS = ("sold", "lost", "sold out", "frail")
"""What becomes of an order. Lost: it fails for good when it has done all that there is to undo. Sold out: a task fails
for which it waits. Frail: one failure ends it, and it is retried until it completes."""


class Ledger:
    """``what``: ordered, accepted, cancelling; answering, answered, refused; ran, undone."""

    def __init__(self, folder: Path) -> None:
        self._file = os.open(folder / FILE, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)

    def write(self, what: str, **facts: Any) -> None:
        os.write(self._file, json.dumps({"what": what, **facts}, separators=(",", ":")).encode() + b"\n")


@attrs.frozen
class End:
    """Of an order, as the broker says it. result: as it returned it."""

    state: str
    reason: str | None = None
    result: list[str] | None = None


def read(folder: Path) -> list[dict[str, Any]]:
    file = folder / FILE
    return [json.loads(line) for line in file.read_text("utf-8").splitlines()] if file.exists() else []


def check(lines: Iterable[Mapping[str, Any]], ends: Mapping[str, End]) -> Iterator[Violation]:
    """ends: by id, of the orders that the broker knows."""
    answers = _Answers()
    orders: defaultdict[str, list[Mapping[str, Any]]] = defaultdict(list)
    for line in lines:
        if "order" in line:
            orders[line["order"]].append(line)
        else:
            answers.add(line)
    yield from answers.twice()
    for order, own in orders.items():
        ordered = next(line for line in own if line["what"] == "ordered")
        end = ends.get(ordered["id"])
        said = {line["what"] for line in own}
        if end is None:
            if "accepted" in said:
                yield Violation("ended", order, "accepted, and unknown at the end")
            continue
        yield from _ended(order, ordered["plan"], end, said)
        yield from _paid(order, end, own)
        yield from _again(order, own)
        if end.result is not None:
            yield from answers.check(order, ordered["promise"], *end.result[2:])


def _ended(order: str, plan: str, end: End, said: set[str]) -> Iterator[Violation]:
    may_be = {"completed" if plan in (SOLD, FRAIL) else "permanent"}
    if "cancelling" in said:
        may_be |= {"cancelled", "attempts"} if plan == FRAIL else {"cancelled"}
    if (end.reason if end.state == "dead" else end.state) not in may_be:
        yield Violation("ended", order, f"{end.state}, reason {end.reason}, and its plan is {plan!r}")


def _paid(order: str, end: End, own: list[Mapping[str, Any]]) -> Iterator[Violation]:
    done = {name: {line["key"] for line in own if line["what"] == "ran" and line["step"] == name} for name in UNDONE}
    undone = {name: [line for line in own if line["what"] == "undone" and line["step"] == name] for name in UNDONE}
    for name in UNDONE:
        back = {line["key"] for line in undone[name]}
        if len(done[name] | back) > 1:
            yield Violation("paid", order, f"{name} has several keys: {sorted(done[name] | back)}")
        elif end.state == "completed" and (back or not done[name]):
            yield Violation("paid", order, f"it completed, and {name} was {'given back' if back else 'not done'}")
        elif end.state != "completed" and not done[name] <= back:
            yield Violation("paid", order, f"it is {end.state}, and {name} was not given back")
    places = [own.index(undone[name][0]) for name in reversed(UNDONE) if undone[name]]
    if places != sorted(places):
        yield Violation("paid", order, "its first step was undone first")
    tokens = {line["token"] for line in own if "token" in line}
    receipts = {line["receipt"] for line in own if line.get("receipt") is not None}
    if end.result is not None:
        tokens.add(end.result[0])
        receipts.add(end.result[1])
    if len(tokens) > 1 or len(receipts) > 1:
        yield Violation("paid", order, f"what was remembered has changed: {sorted(tokens)}, {sorted(receipts)}")


def _again(order: str, own: list[Mapping[str, Any]]) -> Iterator[Violation]:
    fences = {name: [line["fence"] for line in own if line["what"] == "ran" and line["step"] == name] for name in STEPS}
    for one, behind in itertools.combinations(STEPS, 2):
        if fences[one] and fences[behind] and max(fences[one]) > min(fences[behind]):
            yield Violation("again", order, f"{one} ran under {max(fences[one])}, {behind} under {min(fences[behind])}")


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
        """texts: that of its own question, and of ``delivered``, which has a key."""
        promises = [self._promises.get(text, "") for text in texts]
        if not all(promises) or promises[1] != delivered or promises[0] == delivered:
            yield Violation("answer", order, f"got {texts}, which were said to {promises}")
        for promise, text in zip(promises, texts, strict=True):
            if not self._acknowledged[promise] <= {text}:
                yield Violation("answer", order, f"got {text!r}, acknowledged was {self._acknowledged[promise]}")
            if self._taken.setdefault(text, order) != order:
                yield Violation("answer", order, f"got {text!r}, as {self._taken[text]} did")
