"""Tests for ``tq failures``."""

import json

import pytest

from tests.unit.cli.fake import ID, NOW, FakeClient, run
from tq.client.models import FailureGroup


def test_failures_are_listed_with_error_and_location():
    header, line = run(FakeClient(), "failures").stdout.splitlines()
    row = dict(zip(header.split("\t"), line.split("\t"), strict=True))
    assert (row["dead"], row["retrying"], row["error"], row["place"]) == ("2", "1", "OutOfStock", "shop/mail.py:send")
    assert json.loads(run(FakeClient(), "failures", "-o", "json").stdout)[0]["example"] == ID


def test_differing_messages_are_marked():
    client = FakeClient(failures=[FailureGroup("q", "t", "E", "", 27, 1, NOW, NOW, "no such user", ID, differing=25)])
    assert "(3 of 28) no such user" in run(client, "failures", terminal=True).stdout
    piped = run(client, "failures")
    assert "\tno such user\t" in piped.stdout
    assert "tq list" in piped.stderr


def test_no_failures_prints_a_message():
    assert "no dead or retrying tasks" in run(FakeClient(failures=[]), "failures", terminal=True).stderr


def test_place_option_filters_by_location():
    client = FakeClient()
    run(client, "retry", "--place", "shop/mail.py:send", "--yes")
    name, _args, fields = client.requests[-1]
    assert (name, fields["place"]) == ("retry_where", "shop/mail.py:send")


def test_error_and_location_are_not_shortened() -> None:
    group = FailureGroup(
        "billing",
        "shop.billing.invoices.charge",
        "shop.errors.CardRefused",
        "shop/billing/invoices.py:charge",
        2,
        1,
        NOW - 60,
        NOW,
        "no such card",
        ID,
    )
    header, line = run(FakeClient(failures=[group]), "failures", terminal=True, size=(80, 24)).stdout.splitlines()
    assert "message" in header
    assert " CardRefused " in line
    assert " shop/billing/invoices.py:charge " in line
    assert "no such card" in line
    wide = run(FakeClient(failures=[group]), "failures", "--wide", terminal=True, size=(80, 24)).stdout
    assert {group.type, group.queue, ID} <= set(wide.split())


@pytest.mark.parametrize("has_filter", [False, True])
def test_key_filter_is_suggested_only_if_the_broker_recommends_it(has_filter: bool) -> None:
    group = FailureGroup("q", "t", "E", "", 2, 0, NOW, NOW, "outage", ID, held_keys=1, needs_key_filter=has_filter)
    advice = run(FakeClient(failures=[group]), "failures").stderr
    assert ("unique key" in advice, "--unique-key" in advice) == (True, has_filter)
