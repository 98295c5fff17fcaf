import json

import pytest

from tq.util.queue_directory import BrokerRecord, QueueDirectory

RECORD = BrokerRecord("1.2.3", {"TQ_LOG__LEVEL": "info"}, 12, 3, 4, ["/srv/queue"])


def read(tmp_path, text):
    (tmp_path / "broker.json").write_text(text)
    return QueueDirectory(str(tmp_path)).read_record()


@pytest.mark.parametrize("absent", BrokerRecord._fields)
def test_record_of_another_release_may_lack_and_add_fields(tmp_path, absent):
    fields = {name: value for name, value in RECORD._asdict().items() if name != absent}
    expected = RECORD._replace(**{absent: getattr(BrokerRecord(), absent)})
    assert read(tmp_path, json.dumps({**fields, "later": 1})) == expected


@pytest.mark.parametrize("text", ["", "{", "[]", "null", '"version"'])
def test_corrupt_record_is_reported(tmp_path, text):
    with pytest.raises(OSError, match=r"broker\.json"):
        read(tmp_path, text)
