"""The accounts of the mock provider, on which the results of the ``limits`` scenario depend."""

from tests.tools.bench.mock_provider import REQUESTS_PER_WINDOW, TOKENS_PER_WINDOW, Provider


def test_call_beyond_the_tokens_waits_until_enough_have_left_the_window():
    provider = Provider()
    assert [provider.call(now, TOKENS_PER_WINDOW // 2) for now in (0, 20)] == [0, 0]
    assert (provider.call(30, 1), provider.call(30, TOKENS_PER_WINDOW)) == (30, 50)
    assert provider.call(60, TOKENS_PER_WINDOW // 2) == 0
    assert (len(provider.accepted), provider.rejected) == (3, 2)


def test_call_beyond_the_requests_is_rejected():
    provider = Provider()
    assert not any(provider.call(0, 1) for _ in range(REQUESTS_PER_WINDOW))
    assert (provider.call(59.5, 1), provider.call(60, 1)) == (1, 0)
