"""``raftlog produce`` says which lines were written if some have failed."""

from types import SimpleNamespace

from raftlog.cli.produce_sending import SentLines
from raftlog.errors import DeliveryTimeout, UnknownTopic


def delivery(error):
    return SimpleNamespace(exception=lambda: error, _is_acknowledged=lambda: error is None)


def test_failed_lines_are_listed_in_ranges():
    errors = dict.fromkeys([5000, 5001, 5002, 9000], UnknownTopic("deleted"))
    errors[5003] = DeliveryTimeout("no response", indeterminate=True)
    sent = SentLines()
    for number in range(1, 10_001):
        sent.add(number, delivery(errors.get(number)))
    assert sent.describe_failures() == (
        "lines not written: 5000-5002, 9000; lines perhaps written: 5003; "
        "all other lines up to 10000 were written, and no later one"
    )
    assert len(sent._pending) == 5001
