"""The wording of messages about lost, corrupt or outdated node data."""

from syrupy.assertion import SnapshotAssertion

from tq.model import legacy_text
from tq.raft.log import damage_messages


def test_operator_messages_match_the_snapshot(snapshot: SnapshotAssertion) -> None:
    messages = [
        damage_messages.KEEP_DIRECTORY_ADVICE,
        damage_messages.describe_corruption("raft/members", 0, "checksum mismatch"),
        damage_messages.describe_wrong_owner("n2", "n1"),
        damage_messages.describe_missing_log("raft"),
        damage_messages.describe_replaced_directory("n2"),
        damage_messages.describe_empty_directory("n2"),
        damage_messages.describe_removed_node("n2"),
        damage_messages.describe_cluster_mismatch("n2", "n1"),
        damage_messages.describe_foreign_data("n2"),
        damage_messages.describe_peer_conflict("n2", ["n1", "n3"]),
        damage_messages.describe_existing_cluster("n2", "n1", bytes(range(16))),
        damage_messages.describe_bootstrap_disabled("n2"),
        damage_messages.describe_blocked_restore("n2", "n1"),
        damage_messages.describe_missing_peers("n2"),
        damage_messages.describe_rejected_single_voter(damage_messages.describe_outdated_copy("n2")),
    ]
    assert "\n".join(messages) == snapshot


def test_a_cluster_mismatch_is_recognized_in_the_old_and_the_new_wording() -> None:
    for reason in ("n2 belongs to another cluster than n1", damage_messages.describe_cluster_mismatch("n2", "n1")):
        assert legacy_text.is_other_cluster("n2", "n1", reason)
    assert not legacy_text.is_other_cluster("n2", "n1", damage_messages.describe_cluster_mismatch("n2", "n10"))
