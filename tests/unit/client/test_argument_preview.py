"""Task lists show a payload as the arguments of a call."""

import pytest

from tq.client.decode import preview_arguments


@pytest.mark.parametrize(
    ("payload", "preview"),
    [
        (b'{"args": ["ana", 3], "kwargs": {"lang": "en"}}', "'ana', 3, lang='en'"),
        (b'{"args": [1], "kwargs": {}, "n": 2}', "args=[1], kwargs={}, n=2"),
        (b'{"args": "-v", "kwargs": {}}', "args='-v', kwargs={}"),
    ],
)
def test_only_a_django_payload_is_unwrapped(payload, preview):
    assert preview_arguments(payload) == preview
