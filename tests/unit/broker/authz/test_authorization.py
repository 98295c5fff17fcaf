"""Tests that each request requires exactly the permission that the documentation lists."""

import re
from functools import reduce
from operator import or_
from pathlib import Path

import pytest

from tests.unit.broker.authn.guarded import Guarded
from tests.unit.broker.handlers.requests import REQUESTS
from tests.unit.broker.rig import connect_with_task
from tq.auth.permissions import ALL, NAMES, NONE, Permission
from tq.broker.core.principal import Principal
from tq.errors import PermissionDenied, from_wire
from tq.protocol import messages as m
from tq.protocol.codec import MESSAGES, message_name

PAGE = (Path(__file__).parents[4] / "docs" / "internals" / "protocol.md").read_text()


def of_the_page() -> dict[str, Permission]:
    table = PAGE.split("| Required permission | Requests |\n|---|---|\n")[1].split("\n\n")[0]
    rows = [line.strip("| ").split(" | ") for line in table.splitlines()]
    return {
        name: reduce(or_, [NAMES[one] for one in re.findall(r"`(\w+)`", needed)], NONE)
        for needed, names in rows
        for name in names.split(", ")
    }


def test_documentation_lists_every_request() -> None:
    assert set(of_the_page()) == {message_name(MESSAGES[kind.TYPE]) for kind in REQUESTS}


@pytest.mark.parametrize("permission", [*Permission, NONE])
def test_permission_allows_only_its_documented_requests(permission: Permission) -> None:
    rig = Guarded("false")
    peer = connect_with_task(rig)
    peer.connection.principal = Principal("ci", None, ALL if permission is Permission.ADMIN else permission)
    for kind, fields in REQUESTS.items():
        if kind is m.Hello:
            continue
        rid = peer.ask(kind, *fields)
        rig.settle()
        reply = peer.answers[rid]
        is_denied = isinstance(reply, m.ErrorReply) and isinstance(from_wire(reply.error), PermissionDenied)
        needed = of_the_page()[message_name(kind)]
        is_let = not needed or permission is Permission.ADMIN or bool(permission & needed)
        assert is_denied != is_let, message_name(kind)
