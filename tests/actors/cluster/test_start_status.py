"""Tests how the metadata actor reports a failed start."""

import pickle

import pytest

from raftlog.actors.cluster.start_status import FailedAttempt
from raftlog.errors import DataNotFound


@pytest.mark.parametrize("attempt", FailedAttempt)
def test_the_kind_of_a_failed_attempt_survives_pickling(attempt):
    error = pickle.loads(pickle.dumps(attempt.attach_to(DataNotFound("no data"))))
    assert FailedAttempt.of(error) is attempt
