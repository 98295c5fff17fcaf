"""Simulates web UI users. Each one reloads the overview every two seconds, as the page's script does."""

import argparse
import http.client
import threading
import time
from typing import Final

REFRESH_INTERVAL_S: Final = 2.0
TIMEOUT_S: Final = 20.0


def poll_overview(address: str, begin_s: float, end_s: float, durations_s: list[float]) -> None:
    """Reload the overview on one connection from ``begin_s`` to ``end_s``, and append each duration to
    ``durations_s``.
    """
    time.sleep(max(0.0, begin_s - time.monotonic()))
    connection = http.client.HTTPConnection(address, timeout=TIMEOUT_S)
    while time.monotonic() < end_s:
        requested_s = time.monotonic()
        # The page's script sends this header with its automatic reloads.
        connection.request("GET", "/", headers={"X-Refresh": "1"})
        response = connection.getresponse()
        body = response.read()
        assert response.status == 200, f"{response.status}: {body[:500]!r}"
        now_s = time.monotonic()
        durations_s.append(now_s - requested_s)
        time.sleep(max(0.0, requested_s + REFRESH_INTERVAL_S - now_s))
    connection.close()


def main() -> None:
    """Run ``--count`` simulated users for ``--seconds``, and print the number of page loads and their mean duration."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--address", required=True)
    parser.add_argument("--count", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    options = parser.parse_args()
    now_s, durations_s = time.monotonic(), list[float]()
    # Each user is a thread. Their start times are spread evenly over one refresh interval.
    threads = [
        threading.Thread(
            target=poll_overview,
            args=(
                options.address,
                now_s + REFRESH_INTERVAL_S * n / options.count,
                now_s + options.seconds,
                durations_s,
            ),
        )
        for n in range(options.count)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    print(f"{len(durations_s)} pages, {1000 * sum(durations_s) / len(durations_s):.0f} ms each")


if __name__ == "__main__":
    main()
