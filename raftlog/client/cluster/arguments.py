"""Rejects user arguments that cannot be encoded in a request."""

import re
from typing import Any, Final, TypeGuard

import msgspec

from raftlog.errors import ConfigError

_OFFSET_MAX: Final = 2**63 - 1
_FIELD_INDEX_PATTERN: Final = re.compile(r" - at `\$\[(\d+)\].*")


def is_offset(given: object) -> TypeGuard[int]:
    """Return whether the value is a valid record offset."""
    return isinstance(given, int) and not isinstance(given, bool) and 0 <= given <= _OFFSET_MAX


def check_request(request: msgspec.Struct) -> None:
    """Raise ConfigError if brokers would be unable to decode the request.

    Without this check, the broker would close the connection and the client would retry until its timeout.
    """
    try:
        msgspec.msgpack.decode(msgspec.msgpack.encode(request), type=type(request))
    except msgspec.ValidationError as error:
        raise ConfigError(_add_field_name_to_error(request, str(error))) from None
    except OverflowError:
        raise ConfigError(
            "cannot send the request: one of its integer arguments does not fit in 64 bits"
        ) from None
    except UnicodeEncodeError as error:
        raise ConfigError(
            f"cannot send the request: {error.object!r} contains characters that cannot be encoded as UTF-8"
        ) from None
    except TypeError as error:
        raise ConfigError(f"an argument has a type that cannot be sent in a request: {error}") from None


def _add_field_name_to_error(request: Any, error: str) -> str:
    """Rewrite a msgspec error message so that it names the invalid field instead of giving its index."""
    match = _FIELD_INDEX_PATTERN.search(error)
    if match is None:
        return error
    name = type(request).__struct_fields__[int(match[1])]
    return f"{name}={getattr(request, name)!r}: {error[: match.start()]}"
