"""The positions of the fields in grants, outcomes and batch items.

These records are plain lists, because they are encoded as CBOR arrays and a batch can hold a thousand of them. The
positions are part of the wire protocol and of the log, so new fields can only be appended. Unpack a record if you need
most of its fields, and use these constants if you need one or two.
"""

from typing import Final

# A grant: [spec, attempt, crashes, fence, lease_ms, timeout_ms | None, deadline_ms | None], then the optional fields.
GRANT_SPEC: Final = 0
GRANT_ATTEMPT: Final = 1
GRANT_FENCE: Final = 3
GRANT_CHECKPOINT: Final = 7
"""The first optional field. A grant ends after the last optional field that its task needs."""
GRANT_INPUTS: Final = 8
"""An encoded ``protocol.grants.InputsPage``."""
GRANT_STEP_LOG: Final = 9
"""An encoded ``protocol.grants.StepLogPage``."""
GRANT_LIMITS: Final = 10
"""See ``named_limits.GrantedLimits``. The earlier optional fields are None if the task does not need them."""
GRANT_BATCH: Final = 11
"""The fence of the first item of the task's batch. A batch of one item does not have this field."""
GRANT_WATCHED: Final = 12
"""An encoded ``hooks.WatchedTask``, which the leader adds."""
GRANT_NEXT_RUN: Final = 13
"""The log time of the scheduled run that the task's retries must not block, which the leader adds."""

# Every item that a worker sends about an attempt starts with [id, fence].
ITEM_ID: Final = 0

# A reported outcome: [id, fence, outcome, body].
ITEM_OUTCOME: Final = 2

# A record to append to a step log: [id, fence, number, record, undo | None, has_progressed].
STEP_ITEM_UNDO: Final = 4

# The body of COMPLETE: [content_type, result].
COMPLETE_CONTENT_TYPE: Final = 0
COMPLETE_RESULT: Final = 1

# The body of FAIL: [error, is_permanent, retry_after_ms | None, is_unmet?, facts?, is_shared?, is_last?].
FAIL_ERROR: Final = 0
FAIL_IS_PERMANENT: Final = 1
FAIL_RETRY_AFTER_MS: Final = 2
FAIL_IS_UNMET: Final = 3
FAIL_FACTS: Final = 4
FAIL_IS_SHARED: Final = 5
FAIL_IS_LAST: Final = 6

# The error of an attempt: [type, message, traceback].
ERROR_TYPE: Final = 0
ERROR_MESSAGE: Final = 1
ERROR_TRACEBACK: Final = 2

# The response to a submitted task, unless it is 0: [SubmitOutcome, state | None, id | None, error | None].
SUBMIT_ITEM_OUTCOME: Final = 0
SUBMIT_ITEM_STATE: Final = 1
SUBMIT_ITEM_ID: Final = 2
SUBMIT_ITEM_ERROR: Final = 3
