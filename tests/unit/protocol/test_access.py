"""A request cannot exist without its own access rule and routing."""

import pytest

from tq.protocol import messages as m


@pytest.mark.parametrize("base", [m.Request, m.Ping])
@pytest.mark.parametrize(("declared", "missing"), [("SERVED_BY", "ACCESS"), ("ACCESS", "SERVED_BY")])
def test_request_must_declare_its_own_rules(base, declared, missing):
    with pytest.raises(TypeError, match=missing):
        type("Undeclared", (base,), {"TYPE": 0x3F, declared: getattr(m.Ping, declared)})
