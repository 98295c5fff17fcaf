"""Tests are warned about real brokers, and a reloading worker watches the files that Django caches."""

import struct
import warnings
from contextlib import nullcontext, suppress

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, transaction
from django.test import override_settings
from django.test.utils import setup_test_environment, teardown_test_environment
from django.utils import translation

from tests.unit.contrib.django_site import BACKEND
from tq import BrokerUnavailable, group
from tq.contrib.django import app, on_commit, real_broker_warning
from tq.contrib.django.framework import framework
from tq.contrib.django.watched_files import CachedFiles, list_cached_files
from tq.testing import inline


@framework.task()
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
    options = {
        "brokers": "127.0.0.1:1",
        "unreachable_timeout": 0.01,
        "enqueue_on_commit": True,
        "submit_on_commit": True,
    }
    real_broker_warning._WARNED.clear()
    setup_test_environment()
    with override_settings(TASKS={"default": BACKEND | {"OPTIONS": options}}):
        yield
    teardown_test_environment()
    connection.close()


@pytest.mark.parametrize("is_inline", [False, True])
@pytest.mark.parametrize("method", SUBMISSIONS)
def test_only_a_submission_that_leaves_the_test_warns(django_test, recwarn, method, is_inline):
    with inline(app) if is_inline else nullcontext():
        for _ in range(2):
            with suppress(BrokerUnavailable):
                SUBMISSIONS[method]()
    assert sum("inline" in str(each.message) for each in recwarn) == (0 if is_inline or method == "rollback" else 1)


def test_warning_is_logged_if_warnings_are_errors(django_test, caplog):
    with warnings.catch_warnings(action="error", category=RuntimeWarning), pytest.raises(BrokerUnavailable):
        reindex.submit()
    assert "inline" in caplog.text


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
        assert set(list_cached_files()) == {str(tmp_path / name) for name in watched}


def test_edited_translation_is_reloaded_and_running_tasks_keep_their_language(tmp_path):
    def compile_catalog(text):
        catalog.write_bytes(struct.pack("<9I", 0x950412DE, 0, 1, 20, 28, 2, 36, len(text), 39) + b"Hi\0" + text + b"\0")

    catalog = tmp_path / "de/LC_MESSAGES/django.mo"
    catalog.parent.mkdir(parents=True)
    compile_catalog(b"Hallo")
    with override_settings(LOCALE_PATHS=[tmp_path]), translation.override("de"):
        files = CachedFiles()
        assert translation.gettext("Hi") == "Hallo"
        compile_catalog(b"Guten Tag")
        files.check()
        assert translation.get_language() == "de"
        translation.activate("de")
        assert translation.gettext("Hi") == "Guten Tag"
