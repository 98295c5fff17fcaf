"""Permissions, roles and queue patterns."""

from __future__ import annotations

import pytest

from tq.auth.permissions import ALL, ALL_QUEUES, NAMES, ROLES, QueueScope, from_names, names_of


def test_admin_implies_all_permissions() -> None:
    assert from_names(["admin"]) == ALL == ROLES["admin"]
    assert names_of(ALL) == ["submit", "read", "work", "operate", "admin"]  # Older releases accept only these.
    assert names_of(from_names(["read", "submit"])) == ["submit", "read"]
    assert from_names([]) == 0
    with pytest.raises(KeyError):
        from_names(["fly"])
    assert list(NAMES) == ["submit", "read", "work", "operate", "admin", "schedule"]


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
def test_queue_scope_matches_patterns(patterns: tuple[str, ...], seen: list[str], hidden: list[str]) -> None:
    queues = QueueScope(patterns)
    assert [queue for queue in seen + hidden if queue in queues] == seen
    assert queues.find_hidden(seen + hidden) == hidden
    assert queues.is_unrestricted == (not hidden)
    assert QueueScope(patterns) == queues
    assert ALL_QUEUES.is_unrestricted
