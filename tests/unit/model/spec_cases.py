"""Task specs with invalid options."""

from typing import Any

from tq import limits
from tq.model import cbor

ID = bytes(range(16))


def with_options(options: dict[Any, Any]) -> bytes:
    return cbor.dumps([ID, "echo", b"x", "default", 150, options])


DAY = limits.DURATION_MS_MAX + 1
BAD_OPTIONS: list[tuple[dict[Any, Any], str]] = [
    ({1: ""}, "content_type"),
    ({1: "c" * 129}, "content_type"),
    ({1: b"c"}, "content_type"),
    ({1: "a\nb"}, "content_type"),
    ({2: -1}, "delay_ms"),
    ({2: DAY}, "delay_ms"),
    ({2: 1.0}, "delay_ms"),
    ({2: True}, "delay_ms"),
    ({2: None}, "delay_ms"),
    ({3: -1}, "not_before_ms"),
    ({3: limits.TIME_MS_MAX + 1}, "not_before_ms"),
    ({3: 1, 2: 0}, "not_before_ms"),
    ({4: 0}, "expires_in_ms"),
    ({4: DAY}, "expires_in_ms"),
    ({5: 0}, "timeout_ms"),
    ({5: DAY}, "timeout_ms"),
    ({6: 0}, "deadline_ms"),
    ({6: DAY}, "deadline_ms"),
    ({7: None}, "retry"),
    ({7: [5, 0, 1000, 0]}, "retry"),
    ({7: [0, 0, 1000, 0, 0]}, "retry.attempts_max"),
    ({7: [10_001, 0, 1000, 0, 0]}, "retry.attempts_max"),
    ({7: [5, -1, 1000, 0, 0]}, "retry.base_ms"),
    ({7: [5, 0, 999, 0, 0]}, "retry.factor_milli"),
    ({7: [5, 0, 100_001, 0, 0]}, "retry.factor_milli"),
    ({7: [5, 0, 1000, DAY, 0]}, "retry.cap_ms"),
    ({7: [5, 0, 1000, 0, 1001]}, "retry.jitter_milli"),
    ({7: [5, 0, 2.0, 0, 0]}, "retry.factor_milli"),
    ({8: "k"}, "unique"),
    ({8: ["k"]}, "unique"),
    ({8: ["", 0]}, "unique.key"),
    ({8: ["k" * 257, 0]}, "unique.key"),
    ({8: ["k", 3]}, "unique.during"),
    ({8: ["k", True]}, "unique.during"),
    ({8: [1, 0]}, "unique.key"),
    ({9: ""}, "idempotency_key"),
    ({9: "k" * 257}, "idempotency_key"),
    ({9: b"k"}, "idempotency_key"),
    ({10: "t"}, "tags"),
    ({10: ["a", "a"]}, "tags"),
    ({10: [""]}, "tags"),
    ({10: ["t" * 129]}, "tags"),
    ({10: [1]}, "tags"),
    ({10: [str(n) for n in range(33)]}, "tags"),
    ({10: [" a"]}, "tags"),
    ({11: [["a", "b"]]}, "headers"),
    ({11: {"a": 1}}, "headers['a']"),
    ({11: {"": "v"}}, "headers"),
    ({11: {"a\n": "v"}}, "headers"),
    ({12: -1}, "result_ttl_ms"),
    ({12: DAY}, "result_ttl_ms"),
    ({"1": "c"}, "options"),
    ({None: 1}, "options"),
    ({True: 1}, "options"),
    ({1.0: "c"}, "options"),
]
