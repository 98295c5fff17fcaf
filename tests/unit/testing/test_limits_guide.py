"""Run the examples of docs/guides/limits.md that need a mock provider or virtual time."""

import io
from contextlib import closing
from pathlib import Path
from urllib.error import HTTPError

from tq.testing import memory_broker

PAGE = Path(__file__).parents[3] / "docs" / "guides" / "limits.md"


def load(module):
    (source,) = (block for block in PAGE.read_text(encoding="utf-8").split("```python\n") if f"# {module}.py" in block)
    names = {"__name__": module}
    exec(source.partition("```")[0], names)
    return names


def test_429_response_pauses_the_provider_without_using_an_attempt():
    weather, times = load("weather"), []
    rejection = HTTPError("rejected", 429, "Too Many Requests", {"Retry-After": "60"}, io.BytesIO())

    def urlopen(url, timeout):
        times.append(broker.now.timestamp())
        if len(times) == 1:
            raise rejection
        return io.BytesIO(b"sunny")

    weather["urlopen"] = urlopen
    with closing(rejection), memory_broker() as broker:
        broker.run(weather["app"])
        handles = [weather["forecast"].submit(city) for city in ("rejected", "next")]
        assert [handle.result(timeout=600) for handle in handles] == [b"sunny", b"sunny"]
        assert handles[0].status().attempt == 1
    assert times[1] - times[0] >= 60


def test_order_key_blocks_only_its_own_account():
    accounts = load("accounts")
    with memory_broker() as broker:
        broker.run(accounts["app"])
        assert accounts["export"].submit("acme", 2026).result() == "2026 for acme"
        broker.client.submit("unserved", order_key="ada")
        blocked, free = (accounts["book"].submit(account, 5) for account in ("ada", "bo"))
        broker.run_until_idle()
        assert (blocked.status().state, free.status().state) == ("pending", "completed")
