"""The extensions that ``tq worker --celery`` warns about."""

from celery import Celery, bootsteps

from tq.contrib.celery_transport.main_process import list_ignored_extensions


class Probe(bootsteps.Step): ...


def work(): ...


def test_each_extension_is_named_once():
    app = Celery(set_as_current=False)
    before = set(list_ignored_extensions(app))  # Other tests leave commands and signal receivers behind.
    assert not [text for text in before if "worker_" in text]
    app.steps["consumer"].add(Probe)
    app.conf.worker_max_tasks_per_child = 1
    tasks = {"plain": {}, "batched": {"Strategy": "os:getpid"}, "slow": {"rate_limit": "1/s"}}
    for name, options in tasks.items():
        app.task(name=name, shared=False, **options)(work)
    named = [text.split()[-1] for text in list_ignored_extensions(app) if text not in before]
    assert named == [Probe.name, "batched", "slow", "worker_max_tasks_per_child"]
