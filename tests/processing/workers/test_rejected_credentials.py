"""Tests that an expired API key counts as an outage, because it makes the service reject every record."""

from __future__ import annotations

from http import HTTPStatus
from types import SimpleNamespace

import pytest

from raftlog.client.work.network_errors import is_network_failure
from tests.processing.failures.failures_kit import World


class ServiceError(Exception):
    def __init__(self, response):
        self.response = response


class RpcError(Exception):
    def code(self):
        return SimpleNamespace(name=self.args[0])


def http_error(status):
    return ServiceError(SimpleNamespace(status_code=status))


def aws_error(code):
    return ServiceError({"ResponseMetadata": {"HTTPStatusCode": 400}, "Error": {"Code": code}})


@pytest.mark.slow
def test_an_expired_key_makes_no_dead_letters_in_a_function_that_skips_records():
    with World() as world:
        serve = world.down_for(30, http_error(HTTPStatus.UNAUTHORIZED))
        world.numbers(range(20))
        world.start(lambda record: None if int(record.value) % 2 else serve())
        world.loop.run_for(40)
        assert (world.keys(), world.keys("in.dead")) == (list(range(0, 20, 2)), [])


@pytest.mark.slow
def test_one_forbidden_record_still_becomes_a_dead_letter():
    def function(record):
        if record.value == b"3":
            raise http_error(HTTPStatus.FORBIDDEN)
        return b"served"

    with World() as world:
        world.numbers(range(20))
        world.start(function)
        world.loop.run_for(15)
        assert (len(world.keys()), world.keys("in.dead")) == (19, [3])


@pytest.mark.parametrize(
    ("make", "of_credentials", "of_the_record"),
    [
        (http_error, [401, 402, 403, 407], [400, 404, 422]),
        (aws_error, ["ExpiredToken", "ExpiredTokenException", "AccessDeniedException"], ["ValidationError"]),
        (RpcError, ["UNAUTHENTICATED", "PERMISSION_DENIED"], ["INVALID_ARGUMENT"]),
    ],
)
def test_rejected_credentials_are_told_from_rejected_records(make, of_credentials, of_the_record):
    assert all(is_network_failure(make(each)) for each in of_credentials)
    assert not any(is_network_failure(make(each)) for each in of_the_record)
