"""The wording of messages about lost, corrupt or outdated node data."""

from __future__ import annotations

from syrupy.assertion import SnapshotAssertion

from tq.raft.log import damage_messages


def test_operator_messages_match_the_snapshot(snapshot: SnapshotAssertion) -> None:
    messages = [
        damage_messages.KEEP,
        damage_messages.damage_text("raft/members", 0, "checksum mismatch"),
        damage_messages.others_text("n2", "n1"),
        damage_messages.forgotten_text("raft"),
        damage_messages.lost_text("n2"),
        damage_messages.emptied_text("n2"),
        damage_messages.removed_text("n2"),
        damage_messages.other_cluster_text("n2", "n1"),
        damage_messages.other_data_text("n2"),
        damage_messages.conflict_text("n2", ["n1", "n3"]),
        damage_messages.contacted_text("n2", "n1", bytes(range(16))),
        damage_messages.no_bootstrap_text("n2"),
        damage_messages.restore_blocked_text("n2", "n1"),
        damage_messages.needs_peers_text("n2"),
        damage_messages.alone_text(damage_messages.older_text("n2")),
    ]
    assert "\n".join(messages) == snapshot


def test_only_an_empty_directory_gets_the_phrase_that_old_clients_search_for() -> None:
    assert "tq cluster add n2" in damage_messages.emptied_text("n2")
    assert "tq cluster add n2" not in damage_messages.lost_text("n2") + damage_messages.older_text("n2")


def test_a_cluster_mismatch_is_recognized_in_the_old_and_the_new_wording() -> None:
    for reason in ("n2 belongs to another cluster than n1", damage_messages.other_cluster_text("n2", "n1")):
        assert damage_messages.is_other_cluster("n2", "n1", reason)
    assert not damage_messages.is_other_cluster("n2", "n1", damage_messages.other_cluster_text("n2", "n10"))
