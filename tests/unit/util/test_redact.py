"""Detection and masking of secrets."""

import pytest

from tq.auth import api_keys, logins
from tq.errors import InvalidRequest
from tq.sim.random import SeededRandom
from tq.util.redact import find_key_id, mask_secrets, parse_key_reference

KEY = api_keys.new(SeededRandom(5))
LOGIN = logins.new(b"c" * 16, KEY.id, 1_700_000_000_000, b"secret", KEY.hash)


@pytest.mark.parametrize("secret", [KEY.text, KEY.text[:-9], LOGIN.text])
def test_secret_is_masked_but_its_id_stays(secret: str) -> None:
    text = f"queue={secret!r}, and {secret}"
    assert secret[-30:] not in mask_secrets(text)
    assert KEY.id in mask_secrets(text)
    assert find_key_id(text) == parse_key_reference(f" {secret}\n") == KEY.id
    assert find_key_id(mask_secrets(text)) is None


def test_only_broker_url_credentials_are_masked() -> None:
    urls = "tqs://:some%20thing@one:7379,tq://ci:what i chose@two, redis://:x@three"
    assert mask_secrets("tqs://:some%20thing@one:7379,two") == "tqs://…@one:7379,two"
    assert "redis://:x@three" in mask_secrets(urls)


@pytest.mark.parametrize(
    "name", ["", "mail", "tq_notification_processor", "tq_metrics", "tq_0123456789ab_short", "tq://host", "tql_x"]
)
def test_ordinary_names_are_unchanged(name: str) -> None:
    assert mask_secrets(name) == parse_key_reference(name) == name
    assert find_key_id(name) is None


def test_name_that_resembles_a_key_is_kept_with_the_following_words() -> None:
    text = "tq_notification_processor has failed because the mail server has closed the connection"
    assert mask_secrets(text) == text


def test_masked_key_still_identifies_the_key() -> None:
    assert parse_key_reference(mask_secrets(KEY.text)) == parse_key_reference(f"tq_{KEY.id}_...") == KEY.id


def test_errors_do_not_repeat_secrets() -> None:
    error = InvalidRequest.of("queue", f"{KEY.text}", "must be a name")
    assert KEY.text[-30:] not in f"{error} {error.detail}"
    assert KEY.id in error.message
