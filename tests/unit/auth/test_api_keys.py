"""Generation and parsing of API keys."""

import re

import pytest

from tq.auth import api_keys
from tq.errors import InvalidRequest
from tq.sim.random import SeededRandom
from tq.system import RealRandom

KEY = api_keys.new(SeededRandom(1))


def test_key_has_the_form_that_scanners_detect():
    for seed in range(50):
        key = api_keys.new(SeededRandom(seed))
        assert re.fullmatch(r"tq_[0-9A-Za-z]{12}_[0-9A-Za-z]{49}", key.text)
        assert key.text[3:15] == key.id
        assert api_keys.parse(f" {key.text}\n") == key


def test_keys_are_unique():
    keys = [api_keys.new(RealRandom()) for _ in range(100)]
    assert len({key.id for key in keys}) == len({key.text[16:] for key in keys}) == 100


def test_key_format_is_stable():
    """Every later version must accept the keys that were issued."""
    text = "tq_000000000000_" + "0" * 43 + "1Mpa8S"
    assert api_keys.parse(text).hash.hex().startswith("f9a1509368e91bfc56d9c35337b513eb")


@pytest.mark.parametrize("at", range(len(KEY.text)))
def test_any_wrong_character_is_detected(at):
    wrong = "x" if KEY.text[at] != "x" else "y"
    with pytest.raises(InvalidRequest) as caught:
        api_keys.parse(KEY.text[:at] + wrong + KEY.text[at + 1 :])
    assert KEY.text[20:30] not in caught.value.message


@pytest.mark.parametrize("text", ["", "secret", KEY.text[:-1], KEY.text + "0", KEY.text + " " + KEY.text, "tq_ä"])
def test_malformed_key_is_rejected(text):
    with pytest.raises(InvalidRequest, match="malformed") as caught:
        api_keys.parse(text)
    assert caught.value.detail == {"field": "api_key"}


def test_repr_hides_the_secret():
    assert KEY.text not in repr(KEY)
    assert KEY.id in repr(KEY)


def test_key_matches_only_its_own_hash():
    other = api_keys.new(SeededRandom(2), KEY.id)
    assert other.id == KEY.id
    assert KEY.matches_hash(KEY.hash)
    assert not other.matches_hash(KEY.hash)
    assert KEY.text.encode() not in KEY.hash


def test_key_file_has_one_or_two_keys():
    other = api_keys.new(SeededRandom(2))
    assert api_keys.parse_file(KEY.text + "\n") == (KEY,)
    assert api_keys.parse_file(f"\n{other.text}\r\n{KEY.text}\n") == (other, KEY)
    for text in ("", f"{KEY.text}\n" * 3, f"{KEY.text}\n# old"):
        with pytest.raises(InvalidRequest):
            api_keys.parse_file(text)
