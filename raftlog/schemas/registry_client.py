"""Fetches schemas from a schema registry: Confluent's, Karapace, Apicurio or any other with the same API.

The client comes from ``confluent-kafka``. It supports logins, tokens and certificates, and caches its
results.
"""

import re
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, TypeAlias, TypeVar
from urllib.parse import unquote
from uuid import UUID

from raftlog.errors import ConfigError, ConnectionLost, PermissionDenied
from raftlog.util.visible import redact_address, redact_error

T = TypeVar("T")

TIMEOUT_S: Final = 10
ID_BYTES: Final = 5
"""The length of the prefix in front of a value: a zero byte and the 4-byte schema id."""
GUID_BYTES: Final = 17
"""The length of a schema reference in a header: a byte with the value 1 and the schema's 16-byte GUID."""
MISSES_MAX: Final = 20
MISS_S: Final = 60.0
"""How long a failed schema lookup is remembered.

Producers can put arbitrary schema ids in their values, which could flood the registry with lookups. Within
this time, a process therefore looks up each unknown id only once, and makes at most :data:`MISSES_MAX` failed
lookups in total.
"""
_NOT_LOGGED_IN: Final = 401
_FORBIDDEN: Final = 403
_NOT_FOUND: Final = (400, 404, 422)
"""The HTTP statuses for a missing schema. 400 and 422 mean that the id or name cannot be valid."""
_ID_MAX: Final = 2**31 - 1
_SETTINGS: Final = {"timeout": TIMEOUT_S, "max.retries": 2, "cache.latest.ttl.sec": 0}
"""Default client settings. Without a TTL of 0, the client would cache a subject's latest schema forever."""
_URL: Final = re.compile(r"\s*(?P<scheme>https?://|mock://)((?P<login>[^/?#]*)@)?(?P<place>[^@]*)")
_CONTEXT: Final = re.compile(r":\.[^:]*:")
_LOGIN: Final = "basic.auth.user.info"
_SECRET_SETTING: Final = re.compile(r"password|secret|token|user\.info")

Key: TypeAlias = int | UUID
"""The id or GUID by which a value refers to its schema."""


class Registered(NamedTuple):
    """A schema that was fetched from a registry."""

    id: int | None
    kind: str
    """The schema type: AVRO, PROTOBUF or JSON."""
    text: str
    references: tuple[Registered, ...]
    """The schemas that this one refers to. The ``name`` of each is the name that the reference uses."""
    name: str = ""
    encryption_rules: tuple[str, ...] = ()
    """The names of the rules by which Confluent's serializers encrypt fields or whole values."""


class UnknownSchema(ConfigError):
    """The registry has no such schema or subject."""


class HasConnection(Protocol):
    """The part of a schema ``Registry`` that decoders use.

    Decoders store the ``Registry`` object instead of its connection, because a connection cannot be pickled.
    """

    def _connection(self) -> Connection: ...


class Connection:
    """A caching client for a schema registry.

    Args:
        clock: Returns the time in seconds.
    """

    def __init__(
        self, url: str, settings: dict[str, Any], clock: Callable[[], float] = time.monotonic
    ) -> None:
        try:
            from confluent_kafka.schema_registry import SchemaRegistryClient
        except ImportError as error:
            raise ConfigError(
                f"reading from a schema registry needs more packages ({error}): pip install "
                "'raftlog[schemas]'"
            ) from error

        self._shown_url = redact_address(url)
        self._url = url
        self._secrets = [
            str(value) for name, value in settings.items() if value and _SECRET_SETTING.search(name)
        ]
        self._clock = clock
        self._schemas: dict[tuple[str, Key], Registered] = {}
        """The schemas by subject and id. An id alone is ambiguous, because each context has its own ids."""
        self._failed_lookups: dict[tuple[str, Key], tuple[float, str]] = {}
        """The time and the error message of each recent failed lookup, by subject and id."""

        try:
            self._client = SchemaRegistryClient.new_client(
                _SETTINGS | _with_separate_credentials(url, settings)
            )
        except (ValueError, TypeError, OSError) as error:
            raise ConfigError(
                f"cannot create a client for registry {self._shown_url}: {self._redact(error)}"
            ) from None

    def latest(self, subject: str) -> Registered:
        """Fetch the newest schema of a subject. The result is never cached."""
        version = self._call(f"subject {subject!r}", lambda: self._client.get_latest_version(subject))
        return self._to_registered_schema(version.schema, version.schema_id, _context_of(subject))

    def named(self, keys: Iterable[Key], subject: str) -> dict[Key, Registered | str]:
        """Return the schema for each id in ``keys``. For an unavailable schema, return a string with the
        reason instead.

        Failed lookups are rate-limited (see :data:`MISS_S`). When that limit prevents asking the registry for
        an id, the id is searched among the versions of ``subject`` instead. Values written with those
        versions thus stay readable even if a producer sends many unknown ids, or sends an id before its
        schema is registered.
        """
        now = self._clock()
        misses = self._forget_old_misses(now)

        results: dict[Key, Registered | str] = {}
        has_loaded_versions = False
        for key in keys:
            cache_key = (subject, key)
            if cache_key not in self._schemas:
                may_look_up = cache_key not in misses and len(misses) < MISSES_MAX
                if may_look_up:
                    try:
                        self._schemas[cache_key] = self._fetch_by_key(key, subject)
                    except UnknownSchema as error:
                        misses[cache_key] = now, error.message
                elif subject and not has_loaded_versions:
                    has_loaded_versions = True
                    self._cache_all_versions(subject)

            if cache_key in self._schemas:
                results[key] = self._schemas[cache_key]
            elif cache_key in misses:
                _, message = misses[cache_key]
                results[key] = message
            else:
                results[key] = self._why_not_looked_up(key, subject)
        return results

    def _forget_old_misses(self, now: float) -> dict[tuple[str, Key], tuple[float, str]]:
        """Forget the failed lookups that are older than :data:`MISS_S`, and return the remaining ones."""
        misses = {
            key: (missed_at, message)
            for key, (missed_at, message) in self._failed_lookups.copy().items()
            if now - missed_at < MISS_S
        }
        self._failed_lookups = misses
        return misses

    def _why_not_looked_up(self, key: Key, subject: str) -> str:
        """Return the error message for a schema that the limit on failed lookups has made unavailable."""
        searched = f"a version of subject {subject!r}" if subject else "cached, subject= is not set"
        return (
            f"schema {key} is not {searched}, and other lookups in registry {self._shown_url} are "
            f"paused, because values have referred to {MISSES_MAX} schemas that it does not have"
        )

    def _fetch_by_key(self, key: Key, subject: str) -> Registered:
        client = self._client
        what = f"schema {key}"
        context = _context_of(subject)
        # In the default context, omit the subject, so that schemas of other subjects are found as well.
        scope = subject if context else None
        try:
            if isinstance(key, int):
                schema = self._call(what, lambda: client.get_schema(key, scope), may_lack_path=key > _ID_MAX)
                return self._to_registered_schema(schema, key, context)
            schema = self._call(what, lambda: client.get_schema_by_guid(str(key)), may_lack_path=True)
            return self._to_registered_schema(schema, None, context)
        except PermissionDenied as error:
            if error.status != _FORBIDDEN:
                raise
            # Any producer can name a schema that this login may not read, so treat it as unknown instead of
            # failing.
            raise UnknownSchema(error.message) from None

    def _cache_all_versions(self, subject: str) -> None:
        """Load all versions of a subject into the cache, including soft-deleted ones, whose values remain
        readable.

        The client caches each version, so repeated calls are cheap.
        """
        client = self._client
        what = f"subject {subject!r}"
        for version in self._call(what, lambda: client.get_versions(subject, deleted=True)):
            with suppress(UnknownSchema):  # The version may have been deleted since it was listed.
                fetched = self._call(what, partial(client.get_version, subject, version, deleted=True))
                schema = self._to_registered_schema(fetched.schema, fetched.schema_id, _context_of(subject))
                if fetched.schema_id is not None:
                    self._schemas[subject, fetched.schema_id] = schema
                if fetched.guid:
                    self._schemas[subject, UUID(fetched.guid)] = schema

    def _to_registered_schema(
        self, schema: Any, schema_id: int | None, context: str, name: str = ""
    ) -> Registered:
        """Convert a schema from the registry client, and fetch all schemas that it refers to.

        ``schema_id`` is the schema's id, and ``context`` is the prefix of its registry context, such as
        ``:.eu:``. ``name`` is the name by which another schema refers to this one.
        """
        references = []
        for reference in schema.references or ():
            # A reference that names no context is in the context of the schema that contains it.
            subject = reference.subject if _context_of(reference.subject) else context + reference.subject
            what = f"version {reference.version} of subject {subject!r}"
            # A soft-deleted version still exists, and the values that refer to it stay readable.
            request = partial(self._client.get_version, subject, reference.version, deleted=True)
            version = self._call(what, request)
            references.append(
                self._to_registered_schema(
                    version.schema, version.schema_id, _context_of(subject), reference.name
                )
            )
        return Registered(
            id=schema_id,
            kind=schema.schema_type or "AVRO",
            text=schema.schema_str,
            references=tuple(references),
            name=name,
            encryption_rules=_encryption_rules(schema),
        )

    def _call(self, what: str, request: Callable[[], T], may_lack_path: bool = False) -> T:
        """Call the registry client, and translate its errors to raftlog's.

        A schema counts as missing only if the registry itself says so, with an error code such as 40403. A
        bare 404 may come from a proxy whose registry is briefly down.

        Args:
            may_lack_path: True if some registries do not implement this endpoint, in which case an error code
                equal to the HTTP status also counts as missing.
        """
        from confluent_kafka.schema_registry.error import SchemaRegistryError

        try:
            return request()
        except SchemaRegistryError as error:
            status = error.http_status_code
            if status in (_NOT_LOGGED_IN, _FORBIDDEN):
                raise PermissionDenied(
                    f"registry {self._shown_url} denied access to {what} ({status}): you can put credentials "
                    "in its URL, as in http://user:password@host",
                    status=status,
                ) from None
            code = error.error_code if isinstance(error.error_code, int) else 0
            # The registry's own error codes are the HTTP status followed by two digits.
            if status in _NOT_FOUND and (code // 100 == status or (may_lack_path and code == status)):
                raise UnknownSchema(f"registry {self._shown_url} has no {what}") from None
            raise ConnectionLost(
                f"registry {self._shown_url} failed to return {what}: {status} "
                f"{self._redact(error.error_message)}"
            ) from None
        except Exception as error:  # noqa: BLE001  # of its HTTP library, which differs from release to release
            raise ConnectionLost(
                f"registry {self._shown_url} does not respond: {self._redact(error) or type(error).__name__}"
            ) from None

    def _redact(self, error: object) -> str:
        """Return the text of an error from the client or the registry, with secrets redacted."""
        text = redact_error(error, self._url)
        for secret in self._secrets:
            text = text.replace(secret, "…")
        return text


def _encryption_rules(schema: Any) -> tuple[str, ...]:
    """Return the names of a schema's active rules of the types ENCRYPT and ENCRYPT_PAYLOAD."""
    rule_set = schema.rule_set
    rules = [] if rule_set is None else [*(rule_set.domain_rules or ()), *(rule_set.encoding_rules or ())]
    return tuple(rule.name for rule in rules if (rule.type or "").startswith("ENCRYPT") and not rule.disabled)


def _context_of(subject: str) -> str:
    """Return the context prefix of a subject, such as ``:.eu:`` for ``:.eu:orders-value``, or ``""``."""
    match = _CONTEXT.match(subject)
    return "" if match is None else match[0]


def _with_separate_credentials(url: str, settings: dict[str, Any]) -> dict[str, Any]:
    """Return the client's settings, with the credentials moved out of the URLs, because its HTTP library logs
    URLs.

    The credentials of the first URL are used for all of them.

    Raises:
        ValueError: A URL is malformed, so the client could mistake part of a password for a host or a path.
    """
    matches = [_URL.fullmatch(address) for address in url.split(",")]
    urls = [match for match in matches if match is not None]
    if len(urls) < len(matches):
        raise ValueError(
            "the URL must look like http://user:password@host:8081. In the user name and password, write "
            "'/' as %2F, '?' as %3F, '#' as %23 and ',' as %2C. In the rest of the URL, write '@' as %40"
        )
    login = urls[0]["login"]
    # If both the URL and the settings contain credentials, pass them on unchanged, so that the client rejects
    # the conflict.
    if login is None or _LOGIN in settings:
        return {"url": url} | settings
    user, _, password = login.partition(":")
    bare_urls = ",".join(match["scheme"] + match["place"] for match in urls)
    return {"url": bare_urls, _LOGIN: f"{unquote(user)}:{unquote(password)}"} | settings


def key_of(name: bytes) -> Key | None:
    """Parse the schema reference in a value's prefix or header: byte 0 and an id, or byte 1 and a GUID.

    Return None if it is neither.
    """
    if len(name) >= ID_BYTES and name[0] == 0:
        return int.from_bytes(name[1:ID_BYTES], "big")
    if len(name) >= GUID_BYTES and name[0] == 1:
        return UUID(bytes=name[1:GUID_BYTES])
    return None
