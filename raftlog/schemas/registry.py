"""Schemas that a registry has: Confluent's, Karapace, Apicurio and others with the same interface.

The client is that of ``confluent-kafka``, which knows logins, tokens and certificates, and keeps what it got.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, TypeVar
from urllib.parse import unquote
from uuid import UUID

from raftlog.errors import ConfigError, ConnectionLost, PermissionDenied
from raftlog.telemetry.visible import shown_address, shown_error

if TYPE_CHECKING:
    from google.protobuf.message import Message

T = TypeVar("T")

TIMEOUT_S: Final = 10
ID_BYTES: Final = 5
"""A zero and the id, in front of a value."""
GUID_BYTES: Final = 17
"""A one and the GUID, in a header."""
MISSES_MAX: Final = 20
MISS_S: Final = 60.0
"""Writers choose what their values name. So a process asks for at most :data:`MISSES_MAX` schemas in vain
within this time, and for each of them once."""
_NOT_LOGGED_IN: Final = 401
_FORBIDDEN: Final = 403
_NOT_FOUND: Final = (400, 404, 422)
"""The first and the last say that there can be no such thing."""
_ID_MAX: Final = 2**31 - 1
_SETTINGS: Final = {"timeout": TIMEOUT_S, "max.retries": 2, "cache.latest.ttl.sec": 0}
"""Without the last one the client keeps its first answer for ever."""
_URL: Final = re.compile(r"\s*(?P<scheme>https?://|mock://)((?P<login>[^/?#]*)@)?(?P<place>[^@]*)")
_LOGIN: Final = "basic.auth.user.info"
_SECRET_SETTING: Final = re.compile(r"password|secret|token|user\.info")

Key: TypeAlias = int | UUID
"""By which a value names its schema."""


class Registered(NamedTuple):
    """A schema of a registry."""

    id: int | None
    kind: str
    """AVRO, PROTOBUF or JSON."""
    text: str
    references: tuple[Registered, ...]
    """Schemas that it uses, each with the name that it has there."""
    name: str = ""


class UnknownSchema(ConfigError):
    """The registry has no such schema or subject."""


@dataclass(frozen=True)
class Registry:
    """A registry, as ``schema=`` of :func:`raftlog.read_topic` and others. Values are Avro, JSON or Protobuf.

    Their columns are the fields of the subject's latest schema. Values of earlier ones are converted to it.

    Args:
        url: where it is, such as ``http://user:password@registry:8081``; several are separated by commas.
            In a password, write ``%2F``, ``%3F``, ``%23`` and ``%2C`` for ``/``, ``?``, ``#`` and a comma.
            Errors do not show the login.
        subject: the name of the schema there. None: the topic's name and ``-value``, or ``-key``.
        message: for Protobuf, the generated class of the messages.
        settings: more settings of confluent-kafka's ``SchemaRegistryClient``, such as ``ssl.ca.location``,
            or the login as ``basic.auth.user.info``.
    """

    url: str
    subject: str | None = None
    message: type[Message] | None = None
    settings: tuple[tuple[str, Any], ...] | Mapping[str, Any] = ()

    def __repr__(self) -> str:
        return f"Registry({shown_address(self.url)!r})"

    def connection(self) -> Connection:
        """The connection of this process."""
        return _connection(os.getpid(), self.url, tuple(sorted(dict(self.settings).items())))


@lru_cache(maxsize=16)
def _connection(process: int, url: str, settings: tuple[tuple[str, Any], ...]) -> Connection:
    return Connection(url, dict(settings))


class Connection:
    """Asks a registry.

    Args:
        clock: in seconds.
    """

    def __init__(
        self, url: str, settings: dict[str, Any], clock: Callable[[], float] = time.monotonic
    ) -> None:
        try:
            from confluent_kafka.schema_registry import SchemaRegistryClient
        except ImportError as error:
            raise ConfigError(
                f"schemas of a registry need more packages ({error}): pip install 'raftlog[schemas]'"
            ) from error
        self._where = shown_address(url)
        self._url = url
        self._secrets = [str(one) for name, one in settings.items() if one and _SECRET_SETTING.search(name)]
        self._clock = clock
        self._known: dict[Key, Registered] = {}
        self._misses: dict[Key, tuple[float, str]] = {}
        """When a schema was asked for in vain, and what came of it."""
        try:
            self._client = SchemaRegistryClient.new_client(_SETTINGS | _with_login_apart(url, settings))
        except (ValueError, TypeError, OSError) as error:
            raise ConfigError(f"registry {self._where}: {self._said(error)}") from None

    def latest(self, subject: str) -> Registered:
        """The newest schema of a subject, which the registry is asked for at each call."""
        found = self._ask(f"subject {subject!r}", lambda: self._client.get_latest_version(subject))
        return self._registered(found.schema, found.schema_id)

    def named(self, keys: Iterable[Key], subject: str) -> dict[Key, Registered | str]:
        """The schemas that values name, or why there are none.

        What may not be asked for now (:data:`MISS_S`) is looked for among the versions of the subject. So
        nobody makes those unknown, by naming others or by naming them before they exist.
        """
        now = self._clock()
        misses = {key: miss for key, miss in self._misses.copy().items() if now - miss[0] < MISS_S}
        self._misses = misses
        found: dict[Key, Registered | str] = {}
        has_versions = False
        for key in keys:
            if key not in self._known:
                if key not in misses and len(misses) < MISSES_MAX:
                    try:
                        self._known[key] = self._by_key(key)
                    except UnknownSchema as error:
                        misses[key] = now, error.message
                elif not has_versions:
                    has_versions = True
                    self._learn_versions(subject)
            if key in self._known:
                found[key] = self._known[key]
            elif key in misses:
                found[key] = misses[key][1]
            else:
                found[key] = (
                    f"schema {key} is no version of subject {subject!r}, and registry {self._where} is not "
                    f"asked for others now: values have named {MISSES_MAX} that it does not have"
                )
        return found

    def _by_key(self, key: Key) -> Registered:
        client, what = self._client, f"schema {key}"
        try:
            if isinstance(key, int):
                return self._registered(self._ask(what, lambda: client.get_schema(key), key > _ID_MAX), key)
            return self._registered(self._ask(what, lambda: client.get_schema_by_guid(str(key)), True), None)
        except PermissionDenied as error:
            if error.status != _FORBIDDEN:
                raise
            raise UnknownSchema(error.message) from None  # one of others, which any writer can name

    def _learn_versions(self, subject: str) -> None:
        """Also those that are marked as deleted, whose values stay readable. The client keeps each."""
        client, what = self._client, f"subject {subject!r}"
        for version in self._ask(what, lambda: client.get_versions(subject, deleted=True)):
            with suppress(UnknownSchema):  # it has gone since
                one = self._ask(what, partial(client.get_version, subject, version, deleted=True))
                schema = self._registered(one.schema, one.schema_id)
                if one.schema_id is not None:
                    self._known[one.schema_id] = schema
                if one.guid:
                    self._known[UUID(one.guid)] = schema

    def _registered(self, schema: Any, number: int | None, name: str = "") -> Registered:
        references = []
        for each in schema.references or ():
            what = f"version {each.version} of subject {each.subject!r}"
            found = self._ask(what, lambda each=each: self._client.get_version(each.subject, each.version))  # type: ignore[misc]
            references.append(self._registered(found.schema, found.schema_id, each.name))
        return Registered(number, schema.schema_type or "AVRO", schema.schema_str, tuple(references), name)

    def _ask(self, what: str, ask: Callable[[], T], may_lack_path: bool = False) -> T:
        """Call the client. Only the registry's own word counts as "there is none": a code such as 40403. A
        proxy that has no registry behind it for a moment answers 404 too.

        Args:
            may_lack_path: not every registry has such a path, so its code may be the bare status.
        """
        from confluent_kafka.schema_registry.error import SchemaRegistryError

        try:
            return ask()
        except SchemaRegistryError as error:
            status = error.http_status_code
            if status in (_NOT_LOGGED_IN, _FORBIDDEN):
                raise PermissionDenied(
                    f"registry {self._where} refuses {what} ({status}): its URL may have a login, as in "
                    "http://user:password@host",
                    status=status,
                ) from None
            code = error.error_code if isinstance(error.error_code, int) else 0
            if status in _NOT_FOUND and (code // 100 == status or (may_lack_path and code == status)):
                raise UnknownSchema(f"registry {self._where} has no {what}") from None
            raise ConnectionLost(
                f"registry {self._where} does not answer for {what}: {status} "
                f"{self._said(error.error_message)}"
            ) from None
        except Exception as error:  # noqa: BLE001  # of its HTTP library, which differs from release to release
            raise ConnectionLost(
                f"registry {self._where} does not answer: {self._said(error) or type(error).__name__}"
            ) from None

    def _said(self, error: object) -> str:
        """What the library or the registry says, without secrets."""
        text = shown_error(error, self._url)
        for secret in self._secrets:
            text = text.replace(secret, "…")
        return text


def _with_login_apart(url: str, settings: dict[str, Any]) -> dict[str, Any]:
    """The client's settings, in which the login of the first URL is no part of it: its HTTP library logs
    URLs. It uses that login for all of them.

    Raises:
        ValueError: the client would take a part of a password for a host or a path.
    """
    parts = [_URL.fullmatch(each) for each in url.split(",")]
    urls = [each for each in parts if each is not None]
    if len(urls) < len(parts):
        raise ValueError(
            "a URL is like http://user:password@host:8081, with %2F, %3F, %23 and %2C for / ? # and a comma "
            "in the login, and %40 for @ behind it"
        )
    login = urls[0]["login"]
    if login is None or _LOGIN in settings:  # the client refuses two logins
        return {"url": url} | settings
    user, _, password = login.partition(":")
    places = ",".join(each["scheme"] + each["place"] for each in urls)
    return {"url": places, _LOGIN: f"{unquote(user)}:{unquote(password)}"} | settings


def key_of(name: bytes) -> Key | None:
    """What the beginning of a value or its header names: a zero and an id, or a one and a GUID."""
    if len(name) >= ID_BYTES and name[0] == 0:
        return int.from_bytes(name[1:ID_BYTES], "big")
    if len(name) >= GUID_BYTES and name[0] == 1:
        return UUID(bytes=name[1:GUID_BYTES])
    return None
