"""A finished scenario with only the attributes that ``Tally`` counts."""

from collections import Counter
from types import SimpleNamespace
from typing import Any


class FakeScenario:
    def __init__(self) -> None:
        self.workload: Any = SimpleNamespace(ids=[b""] * 100)
        self.actors: Any = [SimpleNamespace(reply_count=400), SimpleNamespace(reply_count=600)]
        self.listener: Any = SimpleNamespace(events=50)
        self.cluster: Any = SimpleNamespace(
            leaders=SimpleNamespace(by_term={1: "n1", 2: "n2"}), installations=1, now_ms=8_000
        )
        self.faults: Any = SimpleNamespace(counts=Counter({"kill": 2, "power loss": 1}))
