"""Loads the schemas of Kafka's messages, and builds responses in whichever version the client requested.

``kio`` has one class for each version of each message. Versions differ in their fields, so a handler passes
all fields of the newest version, and :func:`response_to` omits those that the requested version lacks.
"""

import datetime
import io
import types
import typing
from collections.abc import Callable, Mapping
from dataclasses import MISSING, dataclass, fields
from functools import cache
from typing import Any, Final

from kio.index import (
    load_entity_module,
    load_request_schema,
    load_response_from_request,
    load_response_schema,
)
from kio.schema.errors import ErrorCode
from kio.schema.index import api_key_map, schema_name_map
from kio.serial import entity_reader, entity_writer
from kio.static.constants import EntityType

from raftlog.kafka.lengths import Step, compile_skipper

API_KEYS: Final[Mapping[str, int]] = {name: key for key, name in api_key_map.items()}
"""Maps a request's name in kio's schemas (such as ``list_offsets``) to its API key."""


@dataclass(frozen=True, slots=True)
class Schema:
    """The decoder for one version of a request, and the encoder for its response.

    Args:
        read: decodes the request at an offset of a buffer, and returns it with its size. The lengths in the
            request must have been validated first.
        step: the function that ``check_lengths`` uses to validate those lengths.
        write: encodes a response.
        has_request_tags: whether the request header ends with tagged fields.
        has_response_tags: whether the response header ends with tagged fields.
    """

    read: Callable[[Any, int], tuple[Any, int]]
    step: Step
    write: Callable[[io.BytesIO, Any], None]
    has_request_tags: bool
    has_response_tags: bool


@cache
def load_schema(api_key: int, version: int) -> Schema:
    """Return the schema for one version of a request. The first call for a version takes up to 0.1 s."""
    request: Any = load_request_schema(api_key, version)
    response: Any = load_response_schema(api_key, version)
    return Schema(
        read=entity_reader(request),
        step=compile_skipper(request),
        write=entity_writer(response),
        has_request_tags=request.__header_schema__.__version__ >= 2,
        has_response_tags=response.__header_schema__.__version__ >= 1,
    )


def load_field_names(api_key: int, version: int) -> None:
    """Preload the field names of all versions of a response, which :func:`response_to` may need."""
    classes = [load_response_schema(api_key, version)]
    for cls in classes:
        _names_in_all_versions(cls)
        classes += [field.entity for field in _fields(cls) if field.entity is not None]


def response_to(request: Any, **values: Any) -> Any:
    """Build the response to ``request``, in the request's version.

    Pass nested entities as dicts, and arrays as any iterable. Fields that this version lacks are omitted.
    Fields that are not passed default to zero, empty or null.

    Raises:
        TypeError: a field name does not exist in any version.
    """
    return make_entity(load_response_from_request(type(request)), values)


def make_entity(cls: Any, values: Mapping[str, Any], *, strict: bool = True) -> Any:
    """Build a ``kio`` entity of any class, as :func:`response_to` does for responses.

    If ``strict`` is False, field names that exist in no version are ignored instead of raising TypeError.
    """
    arguments: dict[str, Any] = {}
    for field in _fields(cls):
        value = values.get(field.name, field.default)
        if field.entity is not None and value:
            if field.is_array:
                value = tuple(_make_nested_entity(field.entity, item, strict) for item in value)
            else:
                value = _make_nested_entity(field.entity, value, strict)
        elif field.is_array and value is not None:
            value = tuple(value)
        arguments[field.name] = value

    if strict:
        # A name that this version lacks is normal. One that no version has is a mistake in the handler.
        for name in values.keys() - arguments.keys():
            if name not in _names_in_all_versions(cls):
                raise TypeError(f"no version of {cls.__name__} has a field {name!r}")
    return cls(**arguments)


@dataclass(frozen=True, slots=True)
class _Field:
    name: str
    default: Any
    entity: Any
    """The class of the nested entity or of an array's elements, or None for a plain value."""
    is_array: bool
    is_optional: bool
    """Whether the field may be null."""


def _make_nested_entity(cls: Any, value: Any, strict: bool) -> Any:
    return make_entity(cls, value, strict=strict) if isinstance(value, Mapping) else value


def find_null(entity: Any) -> str | None:
    """Return the name of a non-nullable field that is null, or None if there is none.

    ``kio`` decodes null arrays even where the schema forbids them.
    """
    cls: Any = type(entity)
    for field in _fields(cls):
        value = getattr(entity, field.name)
        if value is None and not field.is_optional:
            return field.name
        if field.entity is not None and value is not None:
            children = value if field.is_array else (value,)
            for child in children:
                if (null_field := find_null(child)) is not None:
                    return null_field
    return None


@cache
def _fields(cls: Any) -> tuple[_Field, ...]:
    return tuple(_describe(field.name, field.type, field.default) for field in fields(cls))


def _describe(name: str, kind: Any, default: Any) -> _Field:
    """Describe a field of a ``kio`` class, given its name, type annotation and default. A field without a
    default gets an empty, null or zero one.
    """
    is_optional = False
    if isinstance(kind, types.UnionType):
        is_optional = True
        (kind,) = (option for option in typing.get_args(kind) if option is not types.NoneType)

    is_array = typing.get_origin(kind) is tuple
    if is_array:
        kind = typing.get_args(kind)[0]
    entity = kind if getattr(kind, "__type__", None) is EntityType.nested else None

    if default is MISSING:
        if is_array:
            default = ()
        elif is_optional:
            default = None
        else:
            default = _zero_value(kind)
    return _Field(name=name, default=default, entity=entity, is_array=is_array, is_optional=is_optional)


def _zero_value(kind: Any) -> Any:
    if kind is ErrorCode:
        return ErrorCode.none
    for base, zero in ((bool, False), (int, 0), (str, ""), (bytes, b""), (float, 0.0)):
        if issubclass(kind, base):
            return zero
    if issubclass(kind, datetime.timedelta):
        return datetime.timedelta(0)
    if issubclass(kind, datetime.datetime):
        return datetime.datetime.fromtimestamp(0, datetime.UTC)
    return make_entity(kind, {})


@cache
def _names_in_all_versions(cls: Any) -> frozenset[str]:
    """Return the names of the fields that any version of this entity has. The first call for a class loads
    all versions of the message.
    """
    names: set[str] = set()
    message = api_key_map[cls.__api_key__]
    is_request = cls.__module__.endswith(".request")
    for version in schema_name_map[message]:
        if is_request:
            module = load_entity_module(message, version, EntityType.request)
        else:
            module = load_entity_module(message, version, EntityType.response)
        if (class_in_version := getattr(module, cls.__name__, None)) is not None:
            names.update(field.name for field in fields(class_in_version))
    return frozenset(names)
