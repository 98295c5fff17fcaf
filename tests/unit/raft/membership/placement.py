"""Setup for nodes that are waiting to be added."""

from tests.unit.raft.membership.forming_group import Group
from tq.raft.log.voter_lists import MemberRecord, MembershipList


def place(group: Group, name: str) -> MembershipList:
    """Return the membership list of n9's cluster after it has admitted ``name``."""
    records = {
        "n9": MemberRecord(b"9" * 16, 0),
        name: MemberRecord(group.nodes[name].build_ident().incarnation or b"", 7),
    }
    return MembershipList(7, ("n9",), records)
