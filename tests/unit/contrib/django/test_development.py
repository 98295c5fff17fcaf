"""Tests are warned about real brokers, and a reloading worker watches the files that Django caches."""

from contextlib import nullcontext

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, transaction
from django.tasks import task
from django.template.loader import render_to_string
from django.test import override_settings
from django.test.utils import setup_test_environment, teardown_test_environment

from tests.unit.contrib.django_site import BACKEND
from tq import group
from tq.contrib.django import app, on_commit
from tq.contrib.django.watched_files import TemplateWatch, list_templates, list_translations
from tq.errors import ConfigError
from tq.testing import inline


@task()
def mail(): ...


@app.task
def reindex() -> None: ...


@transaction.atomic
def roll_back():
    mail.enqueue()
    reindex.submit()
    transaction.set_rollback(True)


SUBMISSIONS = {
    "enqueue": mail.enqueue,
    "submit": reindex.submit,
    "asubmit": lambda: async_to_sync(reindex.asubmit)(),
    "workflow": lambda: group([reindex.task()]).submit(),
    "on_commit": on_commit(reindex).submit,
    "commit": transaction.atomic(reindex.submit),
    "rollback": roll_back,
}


@pytest.fixture
def django_test():
    options = {"brokers": "127.0.0.1:1", "unreachable_timeout": 0.01}
    setup_test_environment()
    with override_settings(TASKS={"default": BACKEND | {"OPTIONS": options}}):
        yield
    teardown_test_environment()
    connection.close()


@pytest.mark.parametrize("is_inline", [False, True])
@pytest.mark.parametrize("method", SUBMISSIONS)
def test_only_a_submission_that_leaves_the_test_is_rejected(django_test, caplog, method, is_inline):
    errors = []
    with inline(app) if is_inline else nullcontext():
        try:
            SUBMISSIONS[method]()
        except ConfigError as error:
            errors.append(error)
    errors += [record.exc_info[1] for record in caplog.records if record.exc_info]  # Django logs a hook's error.
    assert [type(error) for error in errors] == [ConfigError] * (not is_inline and method != "rollback")


def test_templates_and_translations_are_watched_but_data_is_not(tmp_path, monkeypatch):
    watched = {"base.html", "shared/a/b.txt", "letters/templates/c.txt", "letters/locale/de/d.mo", "texts/de/e.mo"}
    data = {"db.sqlite3", "media/reports/g.html"}
    for name in watched | data | {"shared/.b.txt.swp", "shared/b.txt~", "texts/de/e.po", "node_modules/f.html"}:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    monkeypatch.syspath_prepend(tmp_path)
    with override_settings(
        INSTALLED_APPS=["letters", "django.contrib.humanize"],
        TEMPLATES=[{"DIRS": [tmp_path, str(tmp_path / "shared"), tmp_path / "missing"]}],
        LOCALE_PATHS=[tmp_path / "texts"],
        MEDIA_ROOT=tmp_path / "media",
    ):
        assert set(list_templates()) == {str(tmp_path / name) for name in watched if not name.endswith(".mo")}
        assert set(list_translations()) == {str(tmp_path / name) for name in watched if name.endswith(".mo")}


def test_failed_reload_of_templates_is_logged_once_and_later_edits_are_used(tmp_path, caplog):
    engine = {"BACKEND": "django.template.backends.django.DjangoTemplates", "DIRS": [tmp_path]}
    with override_settings(TEMPLATES=[engine | {"OPTIONS": {"builtins": ["missing_tags"]}}]):
        watch = TemplateWatch()
        for text in ("a", "old"):
            (tmp_path / "mail.txt").write_text(text)
            watch.check()
    assert ["missing_tags" in message for message in caplog.messages] == [True]
    with override_settings(TEMPLATES=[engine]):
        assert render_to_string("mail.txt") == "old"
        (tmp_path / "mail.txt").write_text("edited")
        watch.check()
        assert render_to_string("mail.txt") == "edited"
