"""Implements :class:`~raftlog.processing.mirror.kafka_client.KafkaClient` with confluent-kafka.

No call runs on the event loop, because even the constructors block while they wait for an OAuth token. The
consumer and the admin client use separate threads, so that a lookup does not wait for an empty poll. A second
admin client is created only if a partition's leader does not respond, and does the waiting for that leader.
"""

import concurrent.futures
import operator
import re
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from confluent_kafka import (
    Consumer,
    IsolationLevel,
    KafkaError,
    KafkaException,
    TopicCollection,
    TopicPartition,
)
from confluent_kafka import admin as kafka_admin

from raftlog.client.work.dead_letters import format_error
from raftlog.client.work.runner import ThreadPool
from raftlog.errors import (
    AuthenticationFailed,
    ConfigError,
    ConnectionLost,
    InvalidRecord,
    PermissionDenied,
    RaftlogError,
    UnknownTopic,
)
from raftlog.net.network import ignore_exception
from raftlog.processing.mirror.client_settings import (
    KafkaSettings,
    check_settings,
    with_defaults,
    without_secrets,
)
from raftlog.processing.mirror.kafka_client import Cursor, Fetched, InvalidOffset, KafkaTopic, OffsetQuery

T = TypeVar("T")

TIMEOUT_S: Final = 6.0
_BRIEF_TIMEOUT_S: Final = 1.0
_HUNG_S: Final = 3.0
"""The main admin client disconnects from a broker that leaves a request without a response for this long.
librdkafka prefers the connection that it has used last, and would otherwise keep using it for a minute.
"""
READ_BYTES_MAX: Final = 4 << 20
_RECORD_BYTES: Final = 200
"""The approximate memory that a record's Python objects need, apart from its data."""
_POLL_S: Final = 0.5
_SEEK_RETRY_S: Final = 0.01
_POLL_RECORDS: Final = 500
_CALLBACK_INTERVAL_S: Final = 0.1
_TRUNCATED_TO: Final = re.compile(r"broker end offset is (-?\d+)")
"""librdkafka reports where a partition was truncated only in the text of its error."""
_INVALID_HEADERS: Final = "invalid-headers"
_NO_TOPIC_ID: Final = "A" * 22
_UNREACHABLE: Final = (KafkaError._TIMED_OUT, KafkaError._TIMED_OUT_QUEUE, KafkaError._TRANSPORT)
_admin: Final[Any] = kafka_admin


class _Handle:
    """One of confluent-kafka's clients, which is created at its first use and runs one job at a time."""

    def __init__(self, kind: Callable[..., Any], given: KafkaSettings, topic: str, group: str) -> None:
        self._client_factory = kind
        self._user_settings = given
        self._topic = topic
        self._group = group
        self._threads = ThreadPool(group)
        self._lock = threading.Lock()
        self._client: Any = None
        self._is_closed = False
        self._settings: dict[str, Any] = {}
        self._token_error = ""
        self._connection_error: Any = None
        """The latest connection error during the current call. Failed requests report only a timeout, so this
        error is used to explain the cause.
        """

    async def run(self, job: Callable[[Any], T]) -> T:
        """Call ``job`` with the client on another thread, and translate its errors."""
        return await self._threads.submit(partial(self._run, job))

    def _run(self, job: Callable[[Any], T]) -> T:
        with self._lock:
            if self._is_closed:
                raise ConnectionLost("the client for Kafka is closed")
            if self._client is None:
                self._client = self._create()
            self._connection_error = None
            try:
                return job(self._client)
            except KafkaException as error:
                failure = self.translate(error.args[0])
            except Exception as error:  # noqa: BLE001  a poll runs the user's callbacks, such as oauth_cb
                failure = ConnectionLost(f"the client for Kafka raised {self._redacted(format_error(error))}")
            # Raise outside the ``except`` blocks, so that Python does not chain the original exception, whose
            # message may contain a secret.
            raise failure

    def _create(self) -> Any:
        """Create the confluent-kafka client from the user's settings, which may be given as a function."""
        try:
            given = self._user_settings() if callable(self._user_settings) else self._user_settings
        except Exception as error:  # the user's function may depend on a service that is down
            raise ConnectionLost(
                f"the function that returns the settings for Kafka raised {format_error(error)}"
            ) from error

        self._settings = with_defaults(check_settings(given), self._group)
        callbacks: dict[str, Any] = {"error_cb": self._note_error}
        if callable(self._settings.get("oauth_cb")):
            callbacks["oauth_cb"] = self._fetch_token

        try:
            return self._client_factory(self._settings | callbacks)
        except Exception as error:  # noqa: BLE001  the constructor runs the user's oauth_cb
            cause = error.args[0] if isinstance(error, KafkaException) else None
            text = cause.str() if isinstance(cause, KafkaError) else format_error(error)
            is_invalid = isinstance(cause, KafkaError) and cause.code() == KafkaError._INVALID_ARG
        # Raise outside the ``except`` block, so that the original message, which may have a secret, is not
        # chained.
        error_class = ConfigError if is_invalid else ConnectionLost
        raise error_class(f"cannot create a client with these settings for Kafka: {self._redacted(text)}")

    def _fetch_token(self, config: str) -> Any:
        """Call the user's ``oauth_cb``, and keep its error, which confluent-kafka would discard."""
        self._token_error = ""
        try:
            return self._settings["oauth_cb"](config)
        except Exception as error:
            self._token_error = f"; oauth_cb raised {format_error(error)}"
            raise

    def _note_error(self, error: Any) -> None:
        if error.code() != KafkaError._ALL_BROKERS_DOWN and not self._is_login_rejected:
            self._connection_error = error

    @property
    def _is_login_rejected(self) -> bool:
        error = self._connection_error
        return error is not None and (error.fatal() or error.code() == KafkaError._AUTHENTICATION)

    def raise_if_rejected(self) -> None:
        """Raise if a login has failed, because librdkafka would keep trying the same password."""
        if self._is_login_rejected:
            raise KafkaException(self._connection_error)

    def wait(self, futures: Collection[Any], seconds: float, deadline: float) -> set[Any]:
        """Wait for the first of the admin client's responses, run its callbacks for errors and tokens, and
        return the futures that are done.
        """
        done = concurrent.futures.wait(futures, seconds, concurrent.futures.FIRST_COMPLETED).done
        self._client.poll(0)
        if all(future.exception() for future in done):
            self.raise_if_rejected()
            if self._is_closed or time.monotonic() > deadline:
                raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
        return done

    def _redacted(self, text: str) -> str:
        return without_secrets(text + self._token_error, self._settings)

    def translate(self, error: Any) -> RaftlogError:
        """Convert a librdkafka error to a RaftlogError that tells the user what to check."""
        kafka = f"Kafka at {self._settings['bootstrap.servers']}"
        code = error.code()
        if code in (KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError._UNKNOWN_TOPIC):
            return UnknownTopic(
                f"{kafka} has no topic {self._topic!r}", hint="pass the name that it has in Kafka as source="
            )
        if code == KafkaError.TOPIC_AUTHORIZATION_FAILED:
            return PermissionDenied(
                f"{kafka} denies access to topic {self._topic!r}",
                hint="check the topic's name, and give Kafka's user the permission Read on it",
            )
        if code == KafkaError.GROUP_AUTHORIZATION_FAILED:
            return PermissionDenied(
                f"{kafka} denies access to group {self._settings['group.id']!r}",
                hint="give Kafka's user the permission Describe on that group, or set another group.id",
            )
        if code == KafkaError._AUTHENTICATION:
            return AuthenticationFailed(
                f"{kafka} rejected the login: {self._redacted(error.str())}",
                hint="check sasl.mechanism, sasl.username and sasl.password",
            )
        if code in _UNREACHABLE:
            return ConnectionLost(
                f"cannot reach {kafka}: {self._redacted((self._connection_error or error).str())}",
                hint="check that Kafka is running, and check bootstrap.servers, security.protocol, the "
                "brokers' advertised.listeners and, with TLS, ssl.ca.location",
            )
        return ConnectionLost(f"cannot read topic {self._topic!r} of {kafka}: {self._redacted(error.str())}")

    def close(self) -> None:
        """Destroy the client in the background, after its current job."""
        self._is_closed = True
        self._threads.submit(self._destroy).add_done_callback(ignore_exception)
        self._threads.close()

    def _destroy(self) -> None:
        with self._lock:
            client = self._client
            self._client = None
            if isinstance(client, Consumer):
                client.close()
            elif client is not None:
                client.__exit__(None, None, None)


def _create_admin(hung_s: float, settings: dict[str, Any]) -> Any:
    return _admin.AdminClient({"socket.timeout.ms": int(hung_s * 1000)} | settings)


def _offset_spec(at: OffsetQuery) -> Any:
    """Return confluent-kafka's form of a request for the offset at a time, or at one end of a partition."""
    specs = _admin.OffsetSpec
    if isinstance(at, int):
        return specs.for_timestamp(at)
    return specs.earliest() if at == "earliest" else specs.latest()


class LibrdkafkaClient:
    """A client for one topic of a real Kafka. ``KafkaClient`` documents its methods."""

    def __init__(self, settings: KafkaSettings, topic: str, group: str, accept: str | None) -> None:
        self._topic = topic
        self._admin = _Handle(partial(_create_admin, _HUNG_S), settings, topic, group)
        self._patient_admin = _Handle(partial(_create_admin, TIMEOUT_S), settings, topic, group)
        self._consumer = _Handle(Consumer, settings, topic, group)
        self._cursors: dict[int, Cursor] = {}
        self._drops_invalid_headers = accept == _INVALID_HEADERS

    async def _request(self, send: Callable[[Any], Mapping[Any, Any]]) -> Any:
        """Send an admin request about the topic, and return the response."""

        def job(admin: Any) -> Any:
            # librdkafka sends these requests to the "controller", for which Kafka names a random broker in
            # each metadata response. That broker may be unreachable, so while there is no response, draw
            # another one with ``list_topics``, and send the request again.
            pending: set[Any] = set()
            deadline = time.monotonic() + TIMEOUT_S
            pause_s = 0.0
            while True:
                pause_s += _CALLBACK_INTERVAL_S
                pending.update(send(admin).values())
                for future in self._admin.wait(pending, pause_s, deadline):
                    if not future.exception() or future.exception().args[0].code() not in _UNREACHABLE:
                        return future.result()
                    pending.remove(future)
                with suppress(KafkaException):
                    admin.list_topics(self._topic, pause_s)

        return await self._admin.run(job)

    async def describe(self) -> KafkaTopic:
        topics = TopicCollection([self._topic])
        description = await self._request(
            lambda admin: admin.describe_topics(topics, request_timeout=TIMEOUT_S)
        )
        # Kafka's own tools print ids in the URL-safe variant of Base64.
        topic_id = str(description.topic_id).replace("+", "-").replace("/", "_")
        if topic_id == _NO_TOPIC_ID:
            raise ConfigError(
                f"Kafka reports no id for topic {self._topic!r}, but log.mirror needs topic ids",
                hint="upgrade to Apache Kafka 2.8 or newer, or to a version of your service that has them",
            )
        leaderless = (
            partition.id
            for partition in description.partitions
            if partition.leader is None or partition.leader.id < 0
        )
        return KafkaTopic(topic_id, len(description.partitions), frozenset(leaderless))

    async def topic_settings(self) -> Mapping[str, str]:
        topics = [_admin.ConfigResource("topic", self._topic)]
        configs = await self._request(lambda admin: admin.describe_configs(topics, request_timeout=TIMEOUT_S))
        return {name: entry.value for name, entry in configs.items()}

    async def offsets(
        self, partitions: Collection[int], at: OffsetQuery, *, is_patient: bool
    ) -> dict[int, int]:
        handle = self._patient_admin if is_patient else self._admin
        return await handle.run(partial(self._list_offsets, handle, partitions, at)) if partitions else {}

    def _list_offsets(
        self, handle: _Handle, partitions: Collection[int], at: OffsetQuery, admin: Any
    ) -> dict[int, int]:
        """Look up one offset in each of these partitions, and leave out those whose leaders do not respond.

        This runs on the thread of ``handle``, whose admin client is ``admin``. The *patient* client is a
        second one with a longer timeout, for leaders that have been slow.
        """
        is_patient = handle is self._patient_admin
        if is_patient:  # no other request tells this client about new leaders
            with suppress(KafkaException):
                admin.list_topics(self._topic, _BRIEF_TIMEOUT_S)

        spec = _offset_spec(at)
        # "latest" asks for the last stable offset, and "high watermark" for the end of all records.
        isolation = IsolationLevel.READ_COMMITTED if at == "latest" else IsolationLevel.READ_UNCOMMITTED
        futures = admin.list_offsets(
            {TopicPartition(self._topic, index): spec for index in partitions},
            isolation_level=isolation,
            request_timeout=TIMEOUT_S if is_patient else _BRIEF_TIMEOUT_S,
        )

        return _wait_for_offsets(handle, futures, at)

    def _position(self, cursor: Cursor) -> Any:
        epoch = -1 if cursor.epoch is None else cursor.epoch
        return TopicPartition(self._topic, cursor.partition, cursor.offset, "", epoch)

    async def assign(self, cursors: Collection[Cursor]) -> None:
        await self._consumer.run(partial(self._assign, cursors))

    def _assign(self, cursors: Collection[Cursor], consumer: Any) -> None:
        before = set(self._cursors.values())
        self._cursors = {cursor.partition: cursor for cursor in cursors}
        if ended := before.difference(cursors):
            consumer.incremental_unassign(list(map(self._position, ended)))
        # Always assign a real offset. After a seek, librdkafka would repeat an unfinished lookup of a logical
        # one, such as the partition's end, and silently jump there.
        if added := set(cursors).difference(before):
            consumer.incremental_assign(list(map(self._position, added)))

    async def seek(self, cursor: Cursor) -> None:
        await self._consumer.run(partial(self._seek, cursor))

    def _seek(self, cursor: Cursor, consumer: Any) -> None:
        deadline = time.monotonic() + _POLL_S
        while True:
            try:
                consumer.seek(self._position(cursor))
                return
            except KafkaException as error:
                if error.args[0].code() == KafkaError._UNKNOWN_PARTITION:
                    return  # librdkafka validates the cursor when the partition's first metadata arrives
                if time.monotonic() > deadline:
                    raise  # the feed then creates a new consumer, which validates all cursors
            time.sleep(_SEEK_RETRY_S)  # librdkafka is still starting the partition in the background

    async def read(self) -> dict[Cursor, Fetched]:
        return await self._consumer.run(self._read)

    def _read(self, consumer: Any) -> dict[Cursor, Fetched]:
        by_partition: dict[int, Fetched] = defaultdict(Fetched)
        size = 0
        messages = consumer.consume(1, _POLL_S)
        while messages:
            size += self._add_messages(messages, by_partition)
            messages = consumer.consume(_POLL_RECORDS, 0) if size < READ_BYTES_MAX else []
        self._consumer.raise_if_rejected()
        return {
            self._cursors[index]: fetched for index, fetched in by_partition.items() if index in self._cursors
        }

    def _add_messages(self, messages: list[Any], by_partition: dict[int, Fetched]) -> int:
        """Add messages to the results of their partitions, and return how much memory they need."""
        size = _RECORD_BYTES * len(messages)
        for message in messages:
            fetched = by_partition[message.partition()]
            # Once a partition has reported an error, ignore its further messages. After a batch that it
            # cannot decode, librdkafka simply continues with the next one, so copying those messages would
            # leave a gap in the mirror.
            if fetched.failure is not None:
                continue
            if message.error() is not None:
                self._add_event(message, fetched)
                continue

            try:
                # Calling ``message.headers()`` directly can crash the process, because of a bug in
                # confluent-kafka. If a header's name is not valid UTF-8, its C code sets an exception but
                # still returns a corrupt list. Python's optimized direct calls do not check for that
                # exception, whereas ``operator.call`` does, and raises it.
                headers = operator.call(message.headers)
            except UnicodeDecodeError, SystemError:
                headers = None
                if not self._drops_invalid_headers:
                    fetched.failure = self._header_error(message)
                    continue

            key = message.key()
            value = message.value()
            size += len(key or b"") + len(value or b"")
            if headers:
                size += sum([_RECORD_BYTES + len(name) + len(data or b"") for name, data in headers])
            fetched.records.append(
                (message.offset(), message.leader_epoch(), message.timestamp()[1], key, value, headers)
            )
        return size

    def _add_event(self, message: Any, fetched: Fetched) -> None:
        error = message.error()
        cursor = self._cursors.get(message.partition())
        if cursor is None or message.topic() is None:
            raise KafkaException(error)
        if error.code() == KafkaError._PARTITION_EOF:
            fetched.end = message.offset()
        elif error.code() in (KafkaError._AUTO_OFFSET_RESET, KafkaError._LOG_TRUNCATION):
            match = _TRUNCATED_TO.search(error.str())
            fetched.failure = InvalidOffset(None if match is None else int(match[1]))
        else:
            fetched.failure = self._consumer.translate(error)

    def _header_error(self, message: Any) -> InvalidRecord:
        return InvalidRecord(
            f"Kafka's record {self._topic}[{message.partition()}] offset {message.offset()} has a header "
            "whose name is not UTF-8",
            hint=f"to copy such records without headers, pass accept={_INVALID_HEADERS!r} to log.mirror",
        )

    def close(self) -> None:
        self._admin.close()
        self._patient_admin.close()
        self._consumer.close()


def _wait_for_offsets(handle: _Handle, futures: Mapping[Any, Any], at: OffsetQuery) -> dict[int, int]:
    """Wait for the futures of a ``list_offsets`` request, and return the valid offsets by partition."""
    deadline = time.monotonic() + 2 * TIMEOUT_S
    while pending := [future for future in futures.values() if not future.done()]:
        handle.wait(pending, _CALLBACK_INTERVAL_S, deadline)
    offsets = {
        place.partition: future.result().offset for place, future in futures.items() if not future.exception()
    }

    # If a Kafka broker hangs, librdkafka returns the offset -1001 instead of an error. Drop such results,
    # or the mirror would treat -1001 as the partition's end offset and believe that it has caught up.
    # For a timestamp, -1 is a valid result, and means that all records are older.
    lowest_valid = -1 if isinstance(at, int) else 0
    return {index: offset for index, offset in offsets.items() if offset >= lowest_valid}
