"""The keys by which a replay recognizes a submission or a sent signal.

Its values identify the call (``tq/calls/identity.py``). Releases up to 0.4.0 hash the codec's output instead, and
derive the IDs of child tasks from that hash. A record therefore keeps that hash as its main key whenever a replay can
repeat it, so that workers of all releases find the record and compute the same IDs.

| Codec             | Main key                   | Second key                 |
|-------------------|----------------------------|----------------------------|
| ``JsonCodec``     | Hash of the encoded values | Hash of the values         |
| Custom            | Hash of the encoded values | Sealed hash of the values  |
| Randomized        | Sealed hash of the values  | None                       |

Any custom codec may be a cipher, so the hash of its values is always sealed (``fingerprints.py``). Values are
encoded without the options of ``JsonCodec`` for these hashes, so that those can change while tasks are unfinished.
"""

import json
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from hashlib import blake2b
from itertools import product
from typing import Any, Final, NamedTuple

from tq import limits
from tq.calls.definition import TaskCall
from tq.calls.identity import Identity, identify_value, to_bytes
from tq.calls.nodes import Nodes, TaskNode
from tq.durable.operations.keys import batch_key, digest, group_key, occurrence_key, task_key
from tq.durable.operations.pauses import pause_at_stored_outcome
from tq.errors import InvalidRequest
from tq.model import step_record
from tq.serialization.codecs import Codec
from tq.serialization.coercion import call_coercing, encode_coercing, standardize
from tq.serialization.custom_codecs import guarded, is_default, may_differ_from_key_form
from tq.serialization.json_options import KEY_FORM, KEY_FORM_WITH_DEFAULTS, VALUE_FORM, force_options
from tq.serialization.set_order import IS_SEED_FIXED, ModelCache, SetOrder, ordering_sets
from tq.system import RealRandom
from tq.util.running_task import unrecorded_clock
lazy from tq.durable.replay.step_log import StepLog

Combine = Callable[[list[bytes]], bytes]


class Fingerprint(NamedTuple):
    """The hashes of one submission or signal. Computing them needs no step history.

    Attributes:
        encoded: The hash of the codec's output.
        values: The hash of the values, or the reason why they have no JSON form.
        codecs: The custom codecs that encode the values, by task type or signal.
        is_repeatable: Whether a replay computes ``encoded`` again, because no codec is randomized.
        unsorted_values: For a batch, the hash that 0.4.0 stored before the arguments gained defaults.
        sorted: If the values have a Pydantic model with a set, the result of ``compute_sorted``.
    """

    encoded: bytes
    values: bytes | InvalidRequest
    codecs: dict[str, Codec]
    is_repeatable: bool
    unsorted_values: bytes = b""
    sorted: tuple[Fingerprint, bool] | None = None


class HistoryKeys(NamedTuple):
    """The keys of a fingerprint in one step history, before equal calls are numbered."""

    key: bytes
    sealed: bytes = b""
    unsealed: tuple[bytes, ...] = ()
    sorted: SortedKeys | None = None

    def number_fallbacks(self, step_log: StepLog, numbered_key: bytes) -> tuple[bytes, tuple[bytes, ...]]:
        """Count the call, and return its second key and the keys under which earlier code may have recorded it."""
        if not self.sealed:
            return b"", ()
        # These calls are counted separately, so that the main keys keep the numbers that 0.4.0 gives them.
        count = step_log.count_call(b"values\0" + self.sealed, None)
        second_key = occurrence_key(self.sealed, count)
        old_keys = tuple(occurrence_key(key, count) for key in self.unsealed if key != self.sealed)
        return b"" if second_key == numbered_key else second_key, old_keys


def history_keys(step_log: StepLog, fingerprint: Fingerprint) -> HistoryKeys:
    """Return the keys of a fingerprint. Raises ``InvalidRequest`` if no replay could recognize the call."""
    keys = _seal_keys(step_log, fingerprint)
    if fingerprint.sorted is None:
        return keys
    sorted_fingerprint, is_main = fingerprint.sorted
    key, sealed, *_ = _seal_keys(step_log, sorted_fingerprint)
    if fingerprint.codecs and sealed and sealed != key:  # A custom codec may write sets in its own way.
        key, is_main = sealed, False
    return keys._replace(sorted=SortedKeys(key, sealed, is_main))


def _seal_keys(step_log: StepLog, fingerprint: Fingerprint) -> HistoryKeys:
    encoded, values, codecs, is_repeatable, unsorted_values, _sorted = fingerprint
    if isinstance(values, InvalidRequest):
        if is_repeatable:
            return HistoryKeys(encoded)
        raise InvalidRequest(
            f"a replay of this durable task could not recognize the call of {', '.join(codecs)}, because its codec "
            f"gives different bytes for equal values, and the values cannot be compared as JSON ({values.message}). "
            "Add type hints, or make the call inside a step."
        )
    sealed = values
    for name, codec in codecs.items():
        try:
            sealed = seal(get_secret(step_log, name, codec), sealed)
        except Exception:  # A codec that is made for one task's types may not support strings.
            if not is_repeatable:
                raise
            return HistoryKeys(encoded)
    return HistoryKeys(encoded if is_repeatable else sealed, sealed, (values, *filter(None, [unsorted_values])))


class Fingerprinter:
    """Collects the parts of one submission or signal."""

    def __init__(self) -> None:
        self._parts: list[Callable[[_Hasher], None]] = []

    def add_key(self, key: bytes) -> None:
        """Add a part that no codec encodes."""
        self._parts.append(lambda hasher: hasher.add_key(key))

    def add_call(self, call: TaskCall, payload: bytes | None = None, after: str = "") -> None:
        """Add a task call. ``payload`` is its encoded arguments, if known. See ``task_key`` for ``after``."""
        self._parts.append(lambda hasher: hasher.add_call(call, payload, after))

    def add_signal(self, name: str, codec: Codec, value: Any, hint: Any, data: bytes) -> None:
        """Add the value of the signal ``name``, which ``codec`` has encoded as ``data``."""
        self._parts.append(lambda hasher: hasher.add_signal(name, codec, value, hint, data))

    def finish(self, combine: Combine) -> Fingerprint:
        """Return the fingerprint. ``combine`` computes one hash from those of the parts."""

        def compute(hasher: _Hasher) -> Fingerprint:
            for add in self._parts:
                add(hasher)
            return hasher.finish(combine)

        return _with_sorted(compute)

    def finish_batch(self, calls: Sequence[TaskCall], payloads: list[bytes], name: str) -> Fingerprint:
        """Return the fingerprint of a ``submit_many`` call of the task ``name``."""
        return _with_sorted(lambda hasher: hasher.finish_batch(calls, payloads, name))


def _with_sorted(compute: Callable[[_Hasher], Fingerprint]) -> Fingerprint:
    """Compute a fingerprint, and add that with sorted sets if the values have any."""
    with ordering_sets(SetOrder.UNCHANGED) as ordering:
        fingerprint = compute(_Hasher(reuses_payloads=True))
    if not ordering.has_sets:
        return fingerprint

    def recompute() -> Fingerprint:
        return compute(_Hasher(reuses_payloads=False))

    cache = ModelCache()
    with ordering_sets(SetOrder.UNCHANGED, cache), unrecorded_clock():
        unsorted = recompute()  # A payload with an idempotency key is already sorted.
    return unsorted._replace(
        sorted=compute_sorted(recompute, lambda each: each.encoded if each.is_repeatable else each.values, cache)
    )


class _Hasher:
    """Hashes the parts of a ``Fingerprinter`` with the current order of sets."""

    def __init__(self, *, reuses_payloads: bool) -> None:
        self._reuses_payloads = reuses_payloads
        self._encoded: list[bytes] = []
        self._values: list[bytes] = []
        self._error: InvalidRequest | None = None
        self._codecs: dict[str, Codec] = {}
        self._is_repeatable = True

    def add_key(self, key: bytes) -> None:
        self._encoded.append(key)
        self._values.append(key)

    def add_call(self, call: TaskCall, payload: bytes | None, after: str) -> None:
        name = call.definition.name
        payload, identity = self._identify_call(call, payload)
        key = task_key(name, payload, after)
        self._encoded.append(key)
        self._values.append(key if identity is None else task_key(name, identity.dump_reduced(), after))

    def add_signal(self, name: str, codec: Codec, value: Any, hint: Any, data: bytes) -> None:
        data = _encode_for_key(codec, value, hint, data if self._reuses_payloads else None)
        self._note_codec(f"signal {name}", codec, value, hint, data)
        self._encoded.append(task_key(name, data))
        try:
            self._values.append(task_key(name, to_bytes(identify_value(value, hint).reduced)))
        except InvalidRequest as error:
            self._error = error

    def finish(self, combine: Combine) -> Fingerprint:
        values = self._error or combine(self._values)
        return Fingerprint(combine(self._encoded), values, self._codecs, self._is_repeatable)

    def finish_batch(self, calls: Iterable[TaskCall], payloads: list[bytes], name: str) -> Fingerprint:
        encoded_forms, sorted_forms, unsorted_forms = [], [], []
        for call, sent_payload in zip(calls, payloads, strict=True):
            payload, identity = self._identify_call(call, sent_payload)
            encoded_forms.append(payload)
            if identity is None or isinstance(identity.reduced, bytes):
                unsorted_form = payload if identity is None else identity.reduced
            else:
                unsorted_form = json.dumps(identity.reduced, ensure_ascii=False, separators=(",", ":")).encode()
            unsorted_forms.append(unsorted_form)
            sorted_forms.append(task_key(name, unsorted_form))
        values = self._error or batch_key(name, sorted_forms)
        return Fingerprint(
            batch_key(name, encoded_forms), values, self._codecs, self._is_repeatable, batch_key(name, unsorted_forms)
        )

    def _identify_call(self, call: TaskCall, payload: bytes | None) -> tuple[bytes, Identity | None]:
        """Return a call's payload and identity. The identity is None if it is the payload itself, or if it fails."""
        definition = call.definition
        codec, (bound, hints) = definition.codec, call.bind()
        payload = _encode_for_key(codec, bound, hints, payload if self._reuses_payloads else None)
        if is_default(codec) and not definition.argument_rule.may_ignore_some(bound):
            return payload, None
        self._note_codec(definition.name, codec, bound, hints, payload)
        identify = definition.argument_rule.identify
        try:
            # A repeatable custom codec may accept the values as they are, and such calls are stored with only one key.
            if not is_default(codec) and self._is_repeatable:
                return payload, identify(bound, hints)
            return payload, call_coercing(identify, bound, hints)[1]
        except InvalidRequest as error:
            self._error = error
            return payload, None

    def _note_codec(self, name: str, codec: Codec, value: Any, hint: Any, data: bytes) -> None:
        if not is_default(codec) and name not in self._codecs:
            self._codecs[name] = codec
            self._is_repeatable &= _encode_for_key(codec, value, hint, None) == data


def _encode_for_key(codec: Codec, value: Any, hint: Any, sent: bytes | None) -> bytes:
    """Return the codec's output without the options of ``JsonCodec``. ``sent`` is its ordinary output, if known."""
    if sent is not None and not may_differ_from_key_form(value, hint):
        return sent
    # Some models can be sent only with an option, so no history has another key for them. Release 0.8.0 does not
    # standardize values, so both forms are tried without that first.
    for last_resort, options in product((None, standardize), (KEY_FORM, KEY_FORM_WITH_DEFAULTS)):
        with force_options(options), suppress(InvalidRequest):
            return call_coercing(guarded(codec).encode, value, hint, last_resort)[1][1]
    with force_options(VALUE_FORM):  # This omits the mark of `dropped_fields.py`.
        return encode_coercing(guarded(codec), value, hint)[1]


def fingerprint_nodes(nodes: Nodes, combine: Combine) -> Fingerprint:
    """Return the fingerprint of a workflow: each task's type, arguments and dependency, and each group's name."""
    fingerprinter = Fingerprinter()
    for node in nodes:
        if isinstance(node, TaskNode):
            fingerprinter.add_call(node.call, after=str(node.after or ""))
        else:
            fingerprinter.add_key(group_key(node.name))
    return fingerprinter.finish(combine)


# ---- Sorted keys -------------------------------------------------------------------------------------
# The keys of a call whose values include a Pydantic model with a set (``serialization/set_order.py``).
#
# Releases up to 0.10.0 hash such a set in iteration order. If the hash seed makes that order random, the call's key is
# the *sorted key* instead. Otherwise, as with integers or a fixed ``PYTHONHASHSEED``, those releases can repeat their
# key and ``step_id``. One of their workers may have started the call without leaving a record, or may take it over, so
# the call keeps that key. In case a later run has another order, its start record stores which key it has. In an
# unchecked history, a note does.
#
# The call's records also have its sorted keys, by which a replay finds them in any process.


NOTES_END_AT_RECORDS: Final = limits.STEP_LOG_ROWS_MAX // 10  # Notes must not halve the capacity of a history.


class SortedKeys(NamedTuple):
    """A call's main key and second key with sorted sets. ``is_main`` means that ``key`` replaces the unsorted key.

    A call with classes but no sets has the key of ``with_class_names`` here, so that a replay finds it in the same way.
    """

    key: bytes
    second_key: bytes
    is_main: bool
    has_sets: bool = True


class KeyChoice(NamedTuple):
    """The keys of one call in one run.

    Attributes:
        key: The call's key.
        fallbacks: Other keys under which the call may be recorded.
        sorted_keys: The field of that name in the call's records.
        needs_note: Whether a later run could choose another key, unless ``append_note`` is called.
    """

    key: bytes
    fallbacks: tuple[bytes, ...]
    sorted_keys: list[bytes]
    needs_note: bool


def compute_sorted[T](compute: Callable[[], T], hash_of: Callable[[T], object], cache: ModelCache) -> tuple[T, bool]:
    """Return the result of ``compute`` with sorted sets, and whether its hash replaces the unsorted one."""

    def compute_in(order: SetOrder) -> T:
        with ordering_sets(order, cache), unrecorded_clock():
            return compute()

    with ordering_sets(SetOrder.SORTED, cache) as ordering, unrecorded_clock():
        result = compute()
    may_be_random = ordering.has_seeded_sets and not IS_SEED_FIXED
    if may_be_random and not ordering.has_other_sets:
        return result, True  # Both reversed orders are the same, so one of the following comparisons would succeed.
    is_random = may_be_random and hash_of(compute_in(SetOrder.SEEDED_REVERSED)) != hash_of(result)
    return result, is_random or hash_of(compute_in(SetOrder.REVERSED)) == hash_of(result)


def choose_key(step_log: StepLog, unsorted_key: bytes, keys: SortedKeys) -> KeyChoice:
    """Count a call, and choose its key. ``unsorted_key`` already includes the number of earlier equal calls."""
    sorted_key = occurrence_key(keys.key, step_log.count_call(b"sorted\0" + keys.key, None))
    second_key = keys.second_key or keys.key
    second_key = occurrence_key(second_key, step_log.count_call(b"sorted second\0" + second_key, None))
    history = step_log.history
    stored_key = history.keys_by_sorted_key.get(sorted_key)
    key = stored_key or (sorted_key if keys.is_main else unsorted_key)
    if step_log.count_call(b"chosen\0" + key, None):  # An equal call had this call's order in an earlier run.
        key = digest(b"sorted\0", sorted_key)
    fallbacks = () if stored_key else (unsorted_key, history.keys_by_sorted_second_key.get(second_key, b""))
    return KeyChoice(key, fallbacks, [sorted_key, second_key], keys.has_sets and not stored_key and not keys.is_main)


def append_note(step_log: StepLog, key: bytes, choice: KeyChoice) -> None:
    """Store that a call which is about to start has ``key``, unless later runs will choose that key anyway."""
    if choice.needs_note and step_log.size.records < NOTES_END_AT_RECORDS:
        step_log.append(step_record.encode_passed([]), continues=False, chosen_key=key, sorted_keys=choice.sorted_keys)


# ---- Secrets -----------------------------------------------------------------------------------------
# Secrets that keep the keys of a step history from revealing encrypted values.
#
# A key is a hash of a call's arguments, so a reader of the brokers could confirm a guess by hashing it. Such a key is
# therefore *sealed*: hashed again with a random secret. The history stores the secret, encoded by the codec that
# protects the arguments. It is flushed with the other records before any step starts or any task is submitted.
#
# Rejected alternative: a hash key that the codec supplies. Existing codecs have none, it could not be rotated while
# tasks are unfinished, and equal arguments would be recognizable across tasks.


SECRET_BYTES: Final = 32
STEPS: Final = ""
"""The name of the secret for the task's own steps. Others are named after a task type or a signal."""


@unrecorded_clock()
def get_secret(step_log: StepLog, name: str, codec: Codec) -> bytes:
    """Return the history's secret with this name, and create it if necessary.

    Raises the codec's error if it does not support a new secret, and ``Stopped`` if it cannot decode a stored one.
    """
    history, codec = step_log.history, guarded(codec)
    if name in history.secrets:
        return history.secrets[name]
    if name in history.encoded_secrets:
        try:
            return history.secrets.setdefault(name, _decode(codec, *history.encoded_secrets[name]))
        except Exception as error:  # noqa: BLE001  # Without the secret, no call could find its record.
            pause_at_stored_outcome(step_log, digest(b"secret\0", name.encode()), name or "steps", error)
            step_log.fail_attempt(error)
    encoded = codec.encode(RealRandom().bytes(SECRET_BYTES).hex(), str)
    try:
        secret = _decode(codec, *encoded)  # A secret that no replay can decode must not be stored.
    except OSError as error:
        step_log.fail_attempt(error)
    with step_log.writer.lock:  # Another thread of the task may be creating the same secret.
        if name not in history.secrets:
            step_log.check_open()
            step_log.append(step_record.encode_passed([]), continues=False, secret=[name, *encoded])
            history.secrets[name] = secret
        return history.secrets[name]


def _decode(codec: Codec, content_type: str, data: bytes) -> bytes:
    return bytes.fromhex(codec.decode(data, content_type, str))


def seal(secret: bytes, key: bytes) -> bytes:
    """Return a key that cannot be computed without ``secret``."""
    return blake2b(key, key=secret, digest_size=step_record.KEY_BYTES).digest()
