"""Grants from older and newer brokers decode to the same records."""

from tq.protocol.grants import InputsPage, StepLogPage, decode_grants

REQUIRED = [b"spec", 2, 1, 4096, 30_000, 500, 9_000]


def test_grant_without_optional_fields_has_none_for_them() -> None:
    (grant,) = decode_grants([REQUIRED])
    assert (grant.spec, grant.attempt, grant.crashes, grant.fence) == (b"spec", 2, 1, 4096)
    assert (grant.lease_ms, grant.timeout_ms, grant.deadline_ms) == (30_000, 500, 9_000)
    assert (grant.checkpoint, grant.inputs, grant.step_log) == (None, None, None)


def test_grant_and_its_pages_ignore_appended_fields() -> None:
    unknown = ["newer"] * 5
    (grant,) = decode_grants([[*REQUIRED, b"half", [["x"], [], b"next", *unknown], [7, [], None, 3, True, *unknown]]])
    assert grant.checkpoint == b"half"
    assert InputsPage.decode(grant.inputs) == InputsPage(parameters=["x"], rows=[], cursor=b"next")
    assert StepLogPage.decode(grant.step_log) == StepLogPage(
        log_ms=7, rows=[], cursor=None, pause_tries=3, can_hand_over=True
    )
    assert decode_grants([[*grant, *unknown]]) == [grant]


def test_step_log_of_a_task_that_was_never_paused_has_no_tries() -> None:
    assert StepLogPage.decode([7, [], None]).pause_tries == 0
