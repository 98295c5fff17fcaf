"""The sign-in page's advice on where to find a key."""

import pytest

from tq.system import RealClock
from tq.web.ui.render import Renderer


@pytest.mark.parametrize(("brokers", "advice"), [("embedded:/srv/q", "admin.key"), ("b1:7379", "tq keys create")])
def test_page_explains_the_key_without_revealing_the_address(brokers: str, advice: str) -> None:
    unused = dict.fromkeys(("severity", "source", "has_nav", "has_login", "flash", "login_error", "next"))
    page = Renderer(RealClock(), brokers=brokers).render("login.html", **unused)
    assert advice in page
    assert brokers.removeprefix("embedded:") not in page
