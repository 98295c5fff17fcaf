"""People who look at the overview: each asks for the page every two seconds, as its script does."""

from __future__ import annotations

import argparse
import http.client
import threading
import time
from typing import Final

REFRESH_INTERVAL_S: Final = 2.0
TIMEOUT_S: Final = 20.0


def poll_overview(address: str, begin_s: float, end_s: float, took_s: list[float]) -> None:
    """One of them, on one connection. Raises OSError, and AssertionError at any answer but the page."""
    time.sleep(max(0.0, begin_s - time.monotonic()))
    connection = http.client.HTTPConnection(address, timeout=TIMEOUT_S)
    while time.monotonic() < end_s:
        asked_s = time.monotonic()
        connection.request("GET", "/", headers={"X-Refresh": "1"})
        answer = connection.getresponse()
        body = answer.read()
        assert answer.status == 200, f"{answer.status}: {body[:500]!r}"
        now_s = time.monotonic()
        took_s.append(now_s - asked_s)
        time.sleep(max(0.0, asked_s + REFRESH_INTERVAL_S - now_s))
    connection.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--address", required=True)
    parser.add_argument("--count", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    given = parser.parse_args()
    now_s, took_s = time.monotonic(), list[float]()
    threads = [
        threading.Thread(
            target=poll_overview,
            args=(given.address, now_s + REFRESH_INTERVAL_S * n / given.count, now_s + given.seconds, took_s),
        )
        for n in range(given.count)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    print(f"{len(took_s)} pages, {1000 * sum(took_s) / len(took_s):.0f} ms each")


if __name__ == "__main__":
    main()
