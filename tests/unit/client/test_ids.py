"""Task IDs are increasing UUIDv7 values, and are parsed from every supported form."""

import threading
import uuid

import pytest

from tq.client.ids import IdGenerator, KeyedIdGenerator, to_bytes, to_text
from tq.errors import InvalidRequest
from tq.sim.clock import VirtualClock
from tq.sim.random import SeededRandom
from tq.system import RealClock, RealRandom


def generate_ids(maker: IdGenerator, count: int) -> list[bytes]:
    return [number.to_bytes(16, "big") for number in maker.take(count)]


def test_ids_are_uuid7_with_a_timestamp() -> None:
    clock = VirtualClock()
    maker = IdGenerator(clock, SeededRandom(1))
    for _ in range(50):
        clock.advance_ms(1)
        (raw,) = generate_ids(maker, 1)
        read = uuid.UUID(bytes=raw)
        assert (read.version, read.variant) == (7, uuid.RFC_4122)
        assert int.from_bytes(raw[:6], "big") == clock.wall_ms()


def test_ids_increase_even_if_the_clock_moves_backwards() -> None:
    clock = VirtualClock()
    maker = IdGenerator(clock, SeededRandom(2))
    ids: list[bytes] = []
    for by_ms in (0, 0, 1, -5_000, 0, 3, 10_000):
        clock.jump_wall_ms(by_ms)
        ids += generate_ids(maker, 1_000)
    assert ids == sorted(set(ids))


def test_same_key_gives_the_same_ids() -> None:
    ids = KeyedIdGenerator("a").take(3)
    assert [*ids[:2], ids[2]] == [*(maker := KeyedIdGenerator("a")).take(2), *maker.take(1)]
    assert len({*ids, *KeyedIdGenerator("b").take(3)}) == 6
    assert uuid.UUID(int=ids[0]).variant == uuid.RFC_4122


def test_generator_is_reentrant() -> None:
    """Like a signal handler or ``__del__``, the test re-enters whenever randomness or the clock is read."""
    nested: list[bytes] = []

    class Interrupted(SeededRandom):
        def bytes(self, count: int) -> bytes:
            if len(nested) < 3:
                nested.append(b"")
                nested.extend(generate_ids(maker, 2))
            return super().bytes(count)

    maker = IdGenerator(VirtualClock(), Interrupted(0))
    ids = generate_ids(maker, 9) + generate_ids(maker, 9)
    assert ids == sorted(set(ids))
    inner = [id for id in nested if id]
    assert len(inner) >= 4
    assert len({*ids, *inner}) == len(ids) + len(inner)


@pytest.mark.parametrize("seed", range(5))
def test_ids_increase_for_a_delayed_caller(seed):
    class DelayingClock(VirtualClock):
        delays = False

        def wall_ms(self):
            now_ms = super().wall_ms()
            return DelayedRead(now_ms) if self.delays else now_ms

    class DelayedRead(int):
        def __hash__(self):
            """Let other callers run between the choice of the millisecond and the lookup of its counter."""
            if clock.delays:
                clock.delays = False
                for _ in range(20):
                    clock.advance_ms(1)
                    generate_ids(maker, 1)
            return super().__hash__()

    clock = DelayingClock()
    maker = IdGenerator(clock, SeededRandom(seed))
    first = generate_ids(maker, 1)
    clock.delays = True
    assert generate_ids(maker, 1) > first


def test_threads_get_increasing_unique_ids() -> None:
    maker = IdGenerator(RealClock(), RealRandom())
    taken: list[list[bytes]] = [[] for _ in range(4)]

    def take(ids: list[bytes]) -> None:
        for _ in range(2_000):
            ids.extend(generate_ids(maker, 1))

    threads = [threading.Thread(target=take, args=(ids,)) for ids in taken]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert all(ids == sorted(ids) for ids in taken)
    assert len({id for ids in taken for id in ids}) == 8_000


def test_two_generators_do_not_collide() -> None:
    clock = VirtualClock()
    one, two = IdGenerator(clock, SeededRandom(1)), IdGenerator(clock, SeededRandom(2))
    assert not set(generate_ids(one, 1_000)) & set(generate_ids(two, 1_000))


@pytest.mark.parametrize("form", [str, lambda u: u.bytes, lambda u: u, lambda u: bytearray(u.bytes), lambda u: u.hex])
def test_every_id_form_is_parsed(form: object) -> None:
    read = uuid.UUID("0192f3c4-8b1e-7c3a-9d51-2f6e8a4b7c90")
    assert to_bytes("id", form(read)) == read.bytes  # type: ignore[operator]
    assert to_text(read.bytes) == str(read)


@pytest.mark.parametrize("value", ["", "nope", b"short", 5, None])
def test_invalid_id_is_rejected_by_name(value: object) -> None:
    with pytest.raises(InvalidRequest, match="parent is"):
        to_bytes("parent", value)  # type: ignore[arg-type]
