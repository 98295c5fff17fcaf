"""The name and the address under which a client's changes are recorded."""

from types import SimpleNamespace

import pytest

from tq.auth import api_keys
from tq.broker.core.requester import actor_of, add_user, address_of
from tq.system import RealRandom


@pytest.mark.parametrize(
    ("user", "key", "actor"),
    [
        ("", "shop", "shop"),
        ("", "", ""),
        ("\n", "shop", "shop"),
        ("ada", "shop", "ada via shop"),
        ("ada", "", "ada via the app"),
        ("ada via admin", "shop", "ada via admin via shop"),
        ("a\x1bda\u202e", "shop", "ada via shop"),
    ],
)
def test_name_hides_neither_the_key_nor_the_address(user: str, key: str, actor: str) -> None:
    relayed = SimpleNamespace(peer=f"{add_user('10.0.0.1:5', user)} at n2", principal=SimpleNamespace(name=key))
    assert (actor_of(relayed), address_of(relayed)) == (actor, "10.0.0.1:5 at n2")


def test_api_key_in_a_name_is_masked() -> None:
    secret = api_keys.new(RealRandom()).text
    assert secret not in add_user("10.0.0.1:5", secret)
