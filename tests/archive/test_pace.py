"""Upload timeouts adapt to any network bandwidth."""

import pytest

from raftlog.archive.object_store import RESPONSE_TIMEOUT_S, BandwidthEstimator

MIB = 1 << 20


@pytest.mark.parametrize("bytes_per_s", [1e8, 900_000, 60_000, 1_000, 10])
def test_every_upload_eventually_completes(bytes_per_s: float) -> None:
    pace, size, tries = BandwidthEstimator(), 40 * MIB, 1
    while pace.timeout_s(size) < size / bytes_per_s:
        pace.record_timeout()
        tries += 1
    assert tries < 10
    pace.record_upload(size, size / bytes_per_s)
    for others in (1, 3):
        assert pace.timeout_s(size) > others * size / bytes_per_s, (
            "the next upload should fit within its first timeout"
        )


def test_an_unresponsive_store_is_detected_quickly() -> None:
    pace = BandwidthEstimator()
    pace.record_upload(40 * MIB, 1.0)
    assert pace.timeout_s(10_000) < RESPONSE_TIMEOUT_S + 1
    assert pace.timeout_s(MIB) < 2 * RESPONSE_TIMEOUT_S


def test_data_in_flight_is_limited_by_the_bandwidth() -> None:
    pace, part = BandwidthEstimator(), 8 * MIB
    assert pace.parts(part, 12) == 12
    pace.record_upload(40 * MIB, 45.0)
    assert pace.parts(part, 12) == 1
    pace.record_upload(100, 30.0)  # A small upload does not update the bandwidth estimate.
    assert pace.parts(part, 12) == 1
    pace.record_upload(40 * MIB, 10.0)
    assert pace.parts(part, 12) == 5
