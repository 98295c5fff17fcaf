"""Which app each backend uses, for every known way to create backends."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from django.tasks import task, task_backends
from django.test import override_settings

from tests.unit.contrib.django_site import BACKEND
from tq import Middleware
from tq.contrib.django import TqBackend, app
from tq.testing import memory_broker

OLD, NEW, THIRD = "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"


@task()
def ping(): ...


def changed(params, **options):
    return params | {"OPTIONS": params["OPTIONS"] | options}


class Plain(TqBackend):
    pass


class Method(TqBackend):
    def __init__(self, alias, params):
        super().__init__(alias, changed(params, task={"tags": self.list_tags}))

    def list_tags(self):
        return [str(id(self))]


class FreshObjects(TqBackend):
    def __init__(self, alias, params):
        super().__init__(alias, changed(params, task={"fair_key": lambda: "a"}, worker_middleware=[Middleware()]))


class FallbackAfter(TqBackend):
    def __init__(self, alias, params):
        super().__init__(alias, changed(params, brokers=NEW))
        self.parts = self, TqBackend(alias, params)


class FallbackBefore(TqBackend):
    def __init__(self, alias, params):
        self.parts = self, TqBackend(alias, params)
        super().__init__(alias, changed(params, brokers=NEW))


class Wrapper:
    def __init__(self, alias, params):
        self.parts = [TqBackend(alias, changed(params, timeout=5))]


class ThreeClusters:
    def __init__(self, alias, params):
        self.parts = [TqBackend(alias, changed(params, brokers=brokers)) for brokers in (NEW, OLD, THIRD)]


def factory(alias, params):
    return TqBackend(alias, changed(params, brokers=NEW))


def declare(kind):
    entry = BACKEND | {"BACKEND": f"{__name__}.{kind.__name__}", "OPTIONS": {"brokers": OLD}}
    return override_settings(TASKS={"default": entry})


def create_in_new_thread():
    with ThreadPoolExecutor() as pool:
        return pool.submit(ping.get_backend).result()


def list_apps(backend):
    return [part.app for part in getattr(backend, "parts", [backend])]


@pytest.mark.parametrize(
    ("kind", "brokers"),
    [
        (TqBackend, [OLD]),
        (Plain, [OLD]),
        (Method, [OLD]),
        (FreshObjects, [OLD]),
        (FallbackAfter, [NEW, OLD]),
        (FallbackBefore, [NEW, OLD]),
        (Wrapper, [OLD]),
        (ThreeClusters, [NEW, OLD, THIRD]),
        (factory, [NEW]),
    ],
)
def test_threads_share_apps_that_no_later_backend_changes(kind, brokers):
    with declare(kind):
        apps = list_apps(ping.get_backend())
        clients = [each.client for each in apps]
        TqBackend("default", task_backends.settings["default"])
        assert "reports" in TqBackend("default", {"QUEUES": ["reports"], "OPTIONS": {"brokers": OLD}}).app.queues
        assert list_apps(create_in_new_thread()) == apps
        assert apps[0] is app
        assert "reports" not in app.queues
        assert [each.brokers for each in apps] == brokers
        assert [each.client for each in apps] == clients
    assert app.brokers == OLD


class PerTenant(TqBackend):
    cluster = OLD

    def __init__(self, alias, params):
        super().__init__(alias, changed(params, brokers=self.cluster))


def test_declared_backend_that_computes_other_brokers_uses_them(monkeypatch):
    with declare(PerTenant):
        monkeypatch.setattr(PerTenant, "cluster", NEW)
        assert (create_in_new_thread().app.brokers, app.brokers) == (NEW, OLD)


def test_each_backend_uses_its_own_key_functions():
    with declare(Method), memory_broker() as broker:
        broker.use(app)
        for backend in (ping.get_backend(), create_in_new_thread()):
            assert list(broker.client.get(backend.enqueue(ping, [], {}).id).tags) == backend.list_tags()


@pytest.mark.parametrize("alias", ["default", "undeclared"])
def test_backends_with_one_alias_keep_their_own_options(alias):
    east, west, same = (TqBackend(alias, {"OPTIONS": {"task": {"tags": [tag]}}}) for tag in ("east", "west", "east"))
    assert same.app is east.app
    with memory_broker() as broker:
        for each in (east.app, west.app, app):
            broker.use(each)
        results = [east.enqueue(ping, [], {}), west.enqueue(ping, [], {}), ping.enqueue()]
        assert [list(broker.client.get(result.id).tags) for result in results] == [["east"], ["west"], []]
