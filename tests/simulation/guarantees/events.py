"""The ordinary events that occur while each case's first call is running."""

from collections.abc import Callable

import attrs
import pytest

from tests.simulation.guarantees.case import FIRST, Case, PermanentError
from tq import App, InvalidRequest
from tq.testing import Cluster

SLOTS = 200


class Site:
    """A broker and its workers, which run all cases."""

    def __init__(self, cluster: Cluster, app: App, cases: list[Case]) -> None:
        self._cluster, self._app, self._cases = cluster, app, cases
        self._workers = [cluster.run(app, concurrency=SLOTS)]

    def kill_worker(self) -> None:
        self._lose_runs()
        self._workers[0].kill()
        self._add_worker()

    def silence_worker(self) -> None:
        """Lose the worker's machine, so that its connections stay open."""
        self._lose_runs()
        self._workers[0].freeze()
        self._add_worker()

    def deploy(self) -> None:
        self._add_worker()
        self._workers[0].stop()

    def restart_broker(self, outage_s: int = 1) -> None:
        self._cluster.lose_power("n1")
        self._cluster.advance(outage_s)
        self._cluster.restart("n1")
        self._cluster.elect()

    def cut_power(self, outage_s: int = 1) -> None:
        self._lose_runs()
        self._workers[0].kill()
        self.restart_broker(outage_s)
        self._add_worker()

    def pause_queues(self) -> None:
        for case in self._cases:
            self._cluster.client.pause(case.name)
        self._cluster.advance(60)
        for case in self._cases:
            self._cluster.client.resume(case.name)

    def retry_dead(self, delay: int = 0) -> None:
        self._cluster.advance(60)
        for case in self._cases:
            if FIRST not in case.handles or case.state(FIRST) != "dead":
                continue
            if delay and (case.options.expires_in or case.options.deadline):  # That limit ends during the delay.
                with pytest.raises(InvalidRequest):
                    case.handles[FIRST].retry(delay=delay)
                case.handles[FIRST].retry()
            else:
                case.handles[FIRST].retry(delay=delay)
        self._cluster.advance(delay)

    def _add_worker(self) -> None:
        self._workers.append(self._cluster.worker(self._app, concurrency=SLOTS))

    def _lose_runs(self) -> None:
        for case in self._cases:
            for run in case.runs:
                run.finish("lost", case.now)


@attrs.frozen
class Event:
    """An action on the site, and the behaviour of each case's first run. See ``Case`` for the attributes."""

    occur: Callable[[Site], None] = lambda _site: None
    first_error: type[Exception] | None = None
    is_blocked: bool = False


DISRUPTIONS = {
    "nothing": Event(),
    "killed worker": Event(Site.kill_worker),
    "silent worker": Event(Site.silence_worker),
    "deploy": Event(Site.deploy),
    "broker restart": Event(Site.restart_broker),
    "power cut": Event(Site.cut_power),
    "long power cut": Event(lambda site: site.cut_power(outage_s=18)),  # The shorter timeouts pass meanwhile.
    "paused queue": Event(Site.pause_queues),
}
"""The events in which the handler itself is healthy."""
EVENTS = DISRUPTIONS | {
    "failure": Event(first_error=ConnectionError),
    "blocked call": Event(is_blocked=True),
    "manual retry": Event(Site.retry_dead, PermanentError),
    "delayed retry": Event(lambda site: site.retry_dead(delay=500), PermanentError),
}
