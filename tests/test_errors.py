"""Every error can be pickled and sent, and says how to handle it."""

import copy
import pickle
import warnings
from importlib import import_module
from pkgutil import walk_packages
from typing import Any

import msgspec
import pytest

import raftlog
from raftlog import errors
from raftlog.errors import RaftlogError
from raftlog.util import wire_errors
from raftlog.util.wire_errors import from_wire, to_wire


def error_classes() -> list[type[RaftlogError]]:
    """Return all error classes that the package defines, sorted by name."""
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # Ray Serve warns on import.
        import_module("raftlog.serve.adapter")
    # Python lists a subclass only after its module has been imported. Without these imports, the result would
    # depend on which other test files were collected before this one.
    for module in walk_packages(raftlog.__path__, "raftlog."):
        import_module(module.name)
    by_name = sorted(wire_errors._all_subclasses().items())
    return [cls for _, cls in by_name if cls.__module__.startswith("raftlog.")]


CLASSES = error_classes()
DETAILS: dict[str, Any] = {
    "topic": "t",
    "partition": 3,
    "leader": None,
    "failures": ["a", "b"],
    "more": {"k": 1},
}


def assert_same(found: RaftlogError, sent: RaftlogError) -> None:
    assert type(found) is type(sent)
    assert (found.message, found.details, str(found)) == (sent.message, sent.details, str(sent))
    assert (found.retriable, found.fatal, found.indeterminate) == (
        sent.retriable,
        sent.fatal,
        sent.indeterminate,
    )


def test_all_error_classes_of_the_module_are_tested() -> None:
    defined = {
        value
        for value in vars(errors).values()
        if isinstance(value, type) and issubclass(value, RaftlogError)
    }
    assert defined <= set(CLASSES)
    assert len(defined) > 40


@pytest.mark.parametrize("cls", CLASSES, ids=lambda cls: cls.__name__)
def test_pickling_and_copying(cls: type[RaftlogError]) -> None:
    error = cls("what happened", **DETAILS)
    for protocol in range(pickle.HIGHEST_PROTOCOL + 1):
        assert_same(pickle.loads(pickle.dumps(error, protocol)), error)
    assert_same(copy.copy(error), error)
    assert_same(copy.deepcopy(error), error)
    assert_same(pickle.loads(pickle.dumps(cls())), cls())


@pytest.mark.parametrize("cls", CLASSES, ids=lambda cls: cls.__name__)
def test_errors_round_trip_over_the_wire(cls: type[RaftlogError]) -> None:
    error = cls("what happened", **DETAILS)
    name, message, details = msgspec.msgpack.decode(msgspec.msgpack.encode(to_wire(error)))
    assert_same(from_wire(name, message, details), error)


@pytest.mark.parametrize("cls", CLASSES, ids=lambda cls: cls.__name__)
def test_every_error_class_has_a_docstring_message_and_hint(cls: type[RaftlogError]) -> None:
    error = cls("what happened")
    assert cls.__doc__
    assert str(error).startswith("what happened")
    assert (error.hint in str(error)) == bool(error.hint) or not error.hint
    assert error.retriable + error.abortable + error.fatal <= 1, (
        "an error must be at most one of retriable, abortable and fatal"
    )
    if (error.abortable or error.fatal) and not isinstance(error, errors.DataDirError):
        assert error.hint, "an abortable or fatal error needs a hint on how to continue"
    assert isinstance(error, RaftlogError)


def test_details_are_attributes() -> None:
    error = errors.NotLeader("not here", leader=3, term=7)
    assert (error.leader, error.term) == (3, 7)
    with pytest.raises(AttributeError, match="'NotLeader' object has no attribute 'partition'"):
        _ = error.partition


def test_indeterminate_can_be_set_per_instance_and_survives_transfer() -> None:
    assert errors.RequestTimeout("x").indeterminate
    for cls, given in (
        (errors.DeliveryTimeout, True),
        (errors.ConnectionLost, True),
        (errors.RequestTimeout, False),
    ):
        error = cls("x", indeterminate=given)
        assert error.indeterminate is given
        assert pickle.loads(pickle.dumps(error)).indeterminate is given
        assert from_wire(*to_wire(error)).indeterminate is given
    assert not errors.ConnectionLost("x").indeterminate


def test_an_archive_in_use_is_not_blamed_on_a_missing_permission() -> None:
    assert "archive check" in errors.ArchiveRefused("denied").hint
    assert "choose another archive" in errors.ArchiveInUse("cluster a uses the archive").hint


def test_hint_can_be_set_per_instance_and_survives_transfer() -> None:
    error = errors.InvalidTransaction("none is open", hint="begin one")
    assert str(error) == "none is open (begin one)"
    assert str(pickle.loads(pickle.dumps(error))) == str(from_wire(*to_wire(error))) == str(error)
    assert "abort the transaction" in str(errors.InvalidTransaction("it has ended"))


def test_an_error_of_a_newer_release_is_still_an_error() -> None:
    error = from_wire("QuotaExceeded", "too fast", {"limit": 5, "indeterminate": True})
    assert type(error) is RaftlogError
    assert error.message == "QuotaExceeded: too fast"
    assert error.limit == 5
    assert error.indeterminate


@pytest.mark.parametrize(
    ("cls", "builtin"),
    [
        (errors.ConfigError, ValueError),
        (errors.InvalidRecord, TypeError),
        (errors.RequestTimeout, TimeoutError),
        (errors.DeliveryTimeout, TimeoutError),
        (errors.ConnectionLost, ConnectionError),
        (errors.StorageFull, OSError),
    ],
)
def test_errors_are_caught_as_the_matching_builtin_exception(
    cls: type[RaftlogError], builtin: type[Exception]
) -> None:
    with pytest.raises(builtin, match="what happened"):
        raise cls("what happened", path="x")
