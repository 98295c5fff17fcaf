from datetime import UTC, datetime

import pytest

from tq.limits import TIME_MS_MAX
from tq.model.cron import format_local_time
from tq.util.units import format_timestamp

FAR = [datetime.max.replace(tzinfo=UTC).timestamp(), TIME_MS_MAX / 1000]


@pytest.mark.parametrize("epoch", FAR)
def test_time_after_the_last_datetime_is_shown_as_that(epoch):
    assert format_timestamp(epoch) == "9999-12-31T23:59:59.999Z"


@pytest.mark.parametrize("epoch", FAR)
@pytest.mark.parametrize("zone", ["UTC", "Pacific/Kiritimati"])
def test_far_time_is_shown_in_any_zone(epoch, zone):
    assert format_local_time(round(epoch * 1000), zone).startswith("9999-")
