"""Permissions, roles, and which queues patterns mean."""

from __future__ import annotations

import pytest

from tq.auth.permissions import ALL, ALL_QUEUES, NAMES, ROLES, Permission, Queues, named, names_of


def test_who_may_do_all_may_do_each() -> None:
    assert named(["admin"]) == ALL == ROLES["admin"]
    assert all(permission in ALL for permission in Permission)
    assert names_of(named(["read", "submit"])) == ["submit", "read"]
    assert named([]) == 0
    with pytest.raises(KeyError):
        named(["fly"])
    assert list(NAMES) == ["submit", "read", "work", "operate", "admin"]


@pytest.mark.parametrize(
    ("patterns", "seen", "hidden"),
    [
        ((), ["mail", ""], []),
        (("*",), ["mail", "x"], []),
        (("mail",), ["mail"], ["mail.fast", "mai", "Mail", ""]),
        (("mail", "mail.*"), ["mail", "mail.", "mail.fast"], ["mailx", "email"]),
        (("a*", "b"), ["a", "ab", "b"], ["ba"]),
    ],
)
def test_patterns(patterns: tuple[str, ...], seen: list[str], hidden: list[str]) -> None:
    queues = Queues(patterns)
    assert [queue for queue in seen + hidden if queue in queues] == seen
    assert queues.unseen(seen + hidden) == hidden
    assert queues.are_all == (not hidden)
    assert Queues(patterns) == queues
    assert ALL_QUEUES.are_all
