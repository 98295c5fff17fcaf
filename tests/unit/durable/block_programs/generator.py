"""Generates a program's source, and the failures that it meets."""

from dataclasses import dataclass, field
from random import Random

DEPTH_MAX = 3
RUNTIMES = ("def", "asyncio", "trio")


@dataclass
class Program:
    """An ``async def main()``, whose calls have labels such as ``a.b/7``: the branch, and then a number.

    Attributes:
        outages: How often each of these steps fails before it succeeds.
        bugs: The places outside steps that raise an error until the first retry.
        declined, fatal: The steps that always raise these errors.
        cleanup: The calls in ``finally`` blocks and exits.
        blocked: The step that fails, or the sleep that lasts, until the task is cancelled or reaches its deadline.
    """

    lines: list[str] = field(default_factory=list)
    outages: dict[str, int] = field(default_factory=dict)
    bugs: set[str] = field(default_factory=set)
    declined: set[str] = field(default_factory=set)
    fatal: set[str] = field(default_factory=set)
    cleanup: set[str] = field(default_factory=set)
    blocked: str | None = None

    def source(self, runtime: str) -> str:
        text = "\n".join(["async def main():", *self.lines])
        if runtime == "def":
            return text.replace("async ", "").replace("await ", "")
        if runtime == "trio":
            return text.replace("asyncio.TaskGroup()", "trio.open_nursery()").replace(
                "spawn(group, ", "group.start_soon("
            )
        return text


@dataclass(frozen=True)
class Place:
    indent: int = 1
    branch: str = "a"
    depth: int = 0
    is_cleanup: bool = False
    has_handler: bool = False

    def inside(self, **changes) -> Place:
        return Place(**vars(self) | {"indent": self.indent + 1, "depth": self.depth + 1} | changes)


class Generator:
    def __init__(self, seed: int, *, has_branches: bool) -> None:
        self._random, self._has_branches = Random(seed), has_branches
        self._count = 0
        self._blockable: list[str] = []
        self.program = Program()
        self._step(Place())  # A task without a history has no blocks to leave.
        self._blockable.clear()
        self._body(Place())
        self._body(Place())
        if self._blockable and self._random.random() < 0.6:
            self.program.blocked = self._random.choice(self._blockable)

    def _add(self, place: Place, line: str) -> None:
        self.program.lines.append("    " * place.indent + line)

    def _label(self, place: Place) -> str:
        self._count += 1
        label = f"{place.branch}/{self._count}"
        self.program.cleanup.update([label] if place.is_cleanup else [])
        return label

    def _body(self, place: Place) -> None:
        for _ in range(self._random.choice([1, 1, 2])):
            kinds = [self._step, self._step, self._sleep, self._bug]
            if place.depth < DEPTH_MAX:
                kinds += [self._with, self._with, self._try, self._try]
                kinds += [self._branches] if self._has_branches and not place.is_cleanup else []
            self._random.choice(kinds)(place)

    def _new_step(self, place: Place, *, may_block: bool) -> str:
        label, draw = self._label(place), self._random.random()
        if draw < 0.2:
            self.program.outages[label] = self._random.choice([1, 1, 3])
        elif draw < (0.4 if place.has_handler else 0.21) and self._count > 1:
            self.program.declined.add(label)
        elif draw > 0.985 and place.branch == "a" and self._count > 1:
            self.program.fatal.add(label)
        elif may_block and place.branch == "a":  # How far its siblings get during a branch's outage is unspecified.
            self._blockable.append(label)
        return label

    def _step(self, place: Place) -> None:
        self._add(place, f"await act({self._new_step(place, may_block=not place.is_cleanup)!r})")

    def _sleep(self, place: Place) -> None:
        label = self._label(place)
        self._blockable += [] if place.is_cleanup else [label]
        self._add(place, f"await pause({label!r})")

    def _bug(self, place: Place) -> None:
        label = self._label(place)
        self.program.bugs.update([] if place.is_cleanup else [label])
        self._add(place, f"check({label!r})")

    def _with(self, place: Place) -> None:
        enter, leave = (self._new_step(place, may_block=not place.is_cleanup) for _ in range(2))
        self.program.cleanup.add(leave)
        self._add(place, f"async with held({enter!r}, {leave!r}):")
        inside = place.inside()
        self._add(inside, f"await act({self._label(place)!r})")
        self._body(inside)

    def _try(self, place: Place) -> None:
        has_handler, has_cleanup = self._random.choice([(True, False), (False, True), (True, True)])
        self._add(place, "try:")
        self._step(inside := place.inside(has_handler=has_handler or place.has_handler))
        self._body(inside)
        if has_handler:
            self._add(place, "except Declined:")
            self._step(place.inside())
            if self._random.random() < 0.3:
                self._add(place.inside(), "raise")
        if has_cleanup:
            self._add(place, "finally:")
            self._step(place.inside(is_cleanup=True))
            if self._random.random() < 0.4:
                self._body(place.inside(is_cleanup=True))

    def _branches(self, place: Place) -> None:
        names = [f"b{self._count}{letter}" for letter in "xy"]
        self._count += 1
        for name in names:
            inside = place.inside(branch=f"{place.branch}.{name}")
            self._add(place, f"async def {name}():")
            self._add(inside, "try:")
            self._body(inside.inside(depth=inside.depth, has_handler=True))
            self._add(inside, "except Declined:")
            self._add(inside.inside(), f"await act({self._label(inside)!r})")
        self._add(place, "async with asyncio.TaskGroup() as group:")
        for name in names:
            self._add(place.inside(), f"spawn(group, {name})")
