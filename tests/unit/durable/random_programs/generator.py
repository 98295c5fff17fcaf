"""Generates random programs as trees of ``Node``, and mutates them as a careless deployment would."""

from collections.abc import Collection, Iterator
from random import Random
from typing import Any, NamedTuple

from tests.unit.app.steps_rig import Loop

KEYED_STEPS = ("step", "renamed", "retried", "retried slowly", "time-limited", "stubborn")
"""The kinds of steps whose arguments include their site. A "bare" step has no arguments."""
TASKS = ("child", "promise", "keyed promise")
WAITS = ("sleep", "receive", "first", *TASKS)


class Node(NamedTuple):
    """One construct of a program.

    Attributes:
        site: Identifies the construct, also after a mutation.
        value: A duration or timeout in seconds (0 for none), an extra argument of a step, or a choice of variant.
        signals: The names of the signals that a "receive" or "first" waits for.
        task: The kind of task that a "first" waits for, or an empty string.
    """

    kind: str
    site: int
    children: tuple[Node, ...] = ()
    value: float = 0
    signals: tuple[str, ...] = ()
    task: str = ""

    def walk(self) -> Iterator[Node]:
        """Yield this node and all of its descendants."""
        yield self
        for child in self.children:
            yield from child.walk()

    def replace(self, site: int, replacement: Node) -> Node:
        """Return this tree with another node at one site."""
        if self.site == site:
            return replacement
        return self._replace(children=tuple(child.replace(site, replacement) for child in self.children))

    def describe(self, indent: str = "") -> str:
        """Return the tree as text, with one line for each node."""
        details = " ".join(str(detail) for detail in (self.value, *self.signals, self.task) if detail)
        lines = [f"{indent}{self.site}: {self.kind} {details}"]
        return "\n".join(lines + [child.describe(indent + "  ") for child in self.children])


class _Scope(NamedTuple):
    """What a part of a program may contain: its nesting depth, its signals, and whether it is inside the lock."""

    depth: int
    signals: tuple[str, ...]
    is_locked: bool = False


class Generator:
    """Generates one program and its mutations."""

    def __init__(self, random: Random, loop: Loop) -> None:
        self._random = random
        self._is_threaded = loop == "thread"
        self._sites = 0
        # Each program uses only some of the features, so that those occur often enough to interact.
        optional = ["bare", "retried", "retried slowly", *WAITS, *([] if self._is_threaded else ["time-limited"])]
        optional += ["stubborn"] * 2 if loop == "asyncio" else []
        self._leaves = ["step", "step", *random.sample(optional, random.randint(1, 3))]
        self._leaves += ["continue"] if random.random() < 0.1 else []
        self._compounds = ["if", "try", "finally", "all", "all"]
        self._compounds += ["spawn"] if "child" in self._leaves else []
        self._compounds += [] if self._is_threaded else ["race", "race", "timeout", "timeout", "lock"]

    def program(self) -> Node:
        """Return a sequence of two constructs, which are nested up to two levels deep."""
        scope = _Scope(2, ("a", "b"))
        nodes = [self._compound(scope), self._node(scope._replace(depth=1))]
        self._random.shuffle(nodes)
        return self._make("do", *nodes)

    def _make(self, kind: str, *children: Node, **fields: Any) -> Node:
        self._sites += 1
        return Node(kind, self._sites, children, **fields)

    def _node(self, scope: _Scope) -> Node:
        return self._compound(scope) if scope.depth and self._random.random() < 0.4 else self._leaf(scope)

    def _leaf(self, scope: _Scope) -> Node:
        random = self._random
        kind = random.choice(self._leaves)
        if kind not in WAITS:
            return self._make(kind)
        seconds = random.choice([0.5, 2.5, 40] if kind == "sleep" else [0, 0, 0.5, 2.5, 40])
        if kind == "first":
            signals = tuple(random.sample(scope.signals, random.randint(0, 2)))
            return self._make(kind, value=seconds, signals=signals, task=random.choice(TASKS + ("",) * len(signals)))
        return self._make(kind, value=seconds, signals=scope.signals[:1] if kind == "receive" else ())

    def _compound(self, scope: _Scope) -> Node:
        random = self._random
        kind = random.choice([kind for kind in self._compounds if kind != "lock" or not scope.is_locked])
        inner = scope._replace(depth=scope.depth - 1)
        match kind:
            case "all" | "race":
                is_competing = "first" in self._leaves and not self._is_threaded and random.random() < 0.4
                make_branch = self._competing_branch if is_competing else self._branch
                branches = [make_branch(inner) for _ in range(random.choice([2, 2, 3]))]
                # The step after the branches receives the order in which they finished.
                return self._make("do", self._make(kind, *branches, value=random.randrange(2)), self._make("step"))
            case "timeout":
                return self._make(kind, self._block(inner), value=round(random.uniform(0.2, 2), 3))
            case "lock":
                return self._make(kind, self._block(inner._replace(is_locked=True)))
            case "spawn":  # A plain task records its submissions only once it has called a step.
                return self._make("do", self._make("step"), self._make(kind, self._block(inner)))
            case _:
                return self._make(kind, self._block(inner), self._block(inner))

    def _block(self, scope: _Scope) -> Node:
        return self._make("do", *(self._node(scope) for _ in range(self._random.randint(1, 2))))

    def _branch(self, scope: _Scope) -> Node:
        """Return a branch that starts with a step, so that its calls differ from those of its siblings."""
        first_step = self._make("stubborn" if "stubborn" in self._leaves else "step")
        if self._is_threaded:  # Threads are not ordered, so their equal calls to receive a signal could be exchanged.
            scope = scope._replace(signals=(f"a{first_step.site}", f"b{first_step.site}"))
        takes_lock = not self._is_threaded and not scope.is_locked and self._random.random() < 0.3
        scope = scope._replace(is_locked=scope.is_locked or takes_lock)
        branch = self._make("do", first_step, *([self._node(scope)] if self._random.random() < 0.6 else []))
        return self._make("lock", branch) if takes_lock else branch

    def _competing_branch(self, scope: _Scope) -> Node:
        """Return a branch that races a timer against the same signal as its siblings."""
        return self._make("do", self._make("step"), self._make("first", value=40, signals=scope.signals[:1]))

    def mutate(self, program: Node, preferred_sites: Collection[int]) -> tuple[str, Node]:
        """Make one careless change, and return its name and the changed program.

        Half of the changes are made at one of ``preferred_sites``, if there are any.
        """
        nodes = list(program.walk())
        preferred = [node for node in nodes if node.site in preferred_sites]
        node = self._random.choice(preferred if preferred and self._random.random() < 0.5 else nodes)
        changes = {"insert": self._make("do", self._make("step"), node), "remove": self._make("do")}
        if node.kind in KEYED_STEPS:
            changes["argument"] = node._replace(value=node.value + 1)
        if node.kind in (*WAITS, "timeout"):
            changes["duration"] = node._replace(value=node.value + 1)
        if node.kind == "step":
            changes["rename"] = node._replace(kind="renamed")
        if node.children:
            changes["unwrap"] = node.children[0]
        if len(node.children) > 1:
            changes["reorder"] = node._replace(children=node.children[::-1])
        name = self._random.choice(list(changes))
        return name, program.replace(node.site, changes[name])
