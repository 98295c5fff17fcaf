"""A pytest plugin that gives the apps and workers of ``tq.testing`` the API keys that they have in production.

A worker and its tasks use a ``worker`` key, and the app's other requests use an ``app`` key. Both keys are restricted
to queues. The simulation's own ``client`` stands for the administrator. A test that needs more states why:

    @pytest.mark.roles(app="operator", reason="calls `retry`")
    @pytest.mark.roles(worker="worker,viewer", reason="a task lists other tasks")
    @pytest.mark.no_keys(reason="reads a field that restricted keys do not receive")
"""

import string
from collections.abc import Iterator
from typing import Any

import pytest

from tq import App
from tq.testing.client import SimulatedClient
from tq.testing.simulation import Simulation

QUEUES = [f"{character}*" for character in string.ascii_letters + string.digits + "_"]
"""These match any name that a test chooses, but the broker applies all of its rules for restricted keys."""


class CallersClient:
    """The client of an app, whose code runs both in the test and in the workers."""

    def __init__(self, simulation: Simulation, app: str = "app", worker: str = "worker") -> None:
        self._simulation = simulation
        admin = simulation._simulated_client
        self.worker_key = admin.create_key("test-worker", worker, queues=QUEUES).key
        self._in_task: Any = simulation.new_client(api_key=self.worker_key)
        self._in_test: Any = simulation.new_client(api_key=admin.create_key("test-app", app, queues=QUEUES).key)
        for client in (self._in_task, self._in_test):
            client.who_am_i()  # Connect now, as the simulation's own client has.
            # `inline` installs its callback later.
            client.driver.on_work_submitted = lambda requests: admin.driver.on_work_submitted(requests)

    def with_middleware_of(self, client: SimulatedClient) -> CallersClient:
        chain, view = client._gate._chain, object.__new__(CallersClient)
        assert chain is not None
        in_task, in_test = self._in_task._with_middleware(chain), self._in_test._with_middleware(chain)
        vars(view).update(vars(self), _in_task=in_task, _in_test=in_test)
        return view

    @property  # type: ignore[misc]  # An app checks the type of its client.
    def __class__(self) -> Any:
        return SimulatedClient

    def __getattr__(self, name: str) -> Any:
        return getattr(self._in_task if self._simulation._runtime.is_in_handler else self._in_test, name)


@pytest.fixture(autouse=True)
def restricted_keys(request: pytest.FixtureRequest) -> Iterator[None]:
    marker = request.node.get_closest_marker("no_keys") or request.node.get_closest_marker("roles")
    roles = dict(marker.kwargs) if marker else {}
    assert marker is None or roles.pop("reason", None), "state why the test needs more than the usual keys"
    start_nodes, start_worker, use_client = Simulation._start_nodes, Simulation.worker, App.use

    def start_with_keys(simulation: Any) -> None:
        start_nodes(simulation)
        simulation.client.for_apps = CallersClient(simulation, **roles)

    def use(app: App, client: Any) -> Any:
        return use_client(app, client.for_apps.with_middleware_of(client) if "for_apps" in dir(client) else client)

    def worker(simulation: Any, app: Any, **options: Any) -> Any:
        return start_worker(simulation, app, **{"api_key": simulation.client.for_apps.worker_key, **options})

    # The `monkeypatch` fixture would let a test undo these changes along with its own.
    with pytest.MonkeyPatch.context() as patch:
        if marker is None or marker.name == "roles":
            patch.setattr(Simulation, "_start_nodes", start_with_keys)
            patch.setattr(App, "use", use)
            patch.setattr(Simulation, "worker", worker)
        yield
