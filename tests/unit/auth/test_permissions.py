"""Permissions, roles and queue patterns."""

import pytest

from tq.auth.permissions import (
    ALL,
    ALL_QUEUES,
    NAMES,
    ROLES,
    Permission,
    QueueScope,
    from_names,
    from_roles,
    names_of,
    suggest_role,
)
from tq.errors import InvalidRequest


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


def test_combined_roles_have_only_the_permissions_of_their_parts() -> None:
    assert names_of(from_roles("worker, scheduler")) == ["submit", "read", "work", "schedule"]
    assert names_of(from_roles("operator,worker")) == ["submit", "read", "work", "operate"]
    assert from_roles("admin,scheduler") == ALL
    for invalid in ("", "worker,", "worker,operate"):
        with pytest.raises(InvalidRequest):
            from_roles(invalid)


@pytest.mark.parametrize(
    ("role", "required", "suggested"),
    [
        ("viewer", Permission.SUBMIT, "app"),
        ("app", Permission.OPERATE, "operator"),
        ("app", Permission.OPERATE | Permission.SCHEDULE, "scheduler"),
        ("scheduler", Permission.OPERATE, "operator"),
        ("worker", Permission.READ | Permission.OPERATE, "worker,viewer"),
        ("worker", Permission.OPERATE | Permission.SCHEDULE, "worker,scheduler"),
        ("operator", Permission.WORK, "worker,operator"),
        ("scheduler", Permission.ADMIN, "admin"),
    ],
)
def test_suggested_role_is_the_weakest_that_keeps_the_keys_permissions(
    role: str, required: Permission, suggested: str
) -> None:
    assert suggest_role(ROLES[role], required) == suggested
