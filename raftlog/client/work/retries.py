"""Names and finds retry topics, and converts their records.

To retry a processor's dead letter, raftlog copies it to a *retry topic*. There is one such topic for each
group and source topic, which the first retry creates. The copy keeps its original partition number. The group
reads the retry topic as a task queue, so finished retries stay finished even if the group's offsets are reset
or deleted.
"""

import hashlib
import re
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S
from raftlog.client.work.dead_letters import TIMER_OFFSET, dead_letter_headers, original_record
from raftlog.client.work.work import Output
from raftlog.model.pipeline_layout import pipeline_of_stage
from raftlog.record.types import Record
from raftlog.util.names import name_with_suffix

RETRY_TOPIC_PREFIX: Final = "raftlog.retry."
"""A prefix, because names such as ``billing.retry`` are common among the topics of applications."""
_GROUP_CHARS_MAX: Final = 100
WINDOW_KEY_HEADER: Final = "dead.window_key"


class _Listing(NamedTuple):
    """The results of :func:`is_listed` at one version of the metadata."""

    version: int
    is_listed: dict[str, bool]


_listings: WeakKeyDictionary[ClusterClient, _Listing] = WeakKeyDictionary()


def retry_topic_for(group: str, source: str) -> str:
    """Return the name of the topic that holds a group's retried dead letters of one source topic."""
    # If the group is a ``regroup`` stage of a pipeline, start the topic's name with the pipeline's name. One
    # prefix ACL then covers the retry topics of all the pipeline's stages.
    if (pipeline := pipeline_of_stage(group)) is not None:
        source = f"{group}.{source}"
        group = pipeline

    # The group's part has no dots, so that an ACL for the prefix of one group covers no other group.
    part = re.sub(r"[^A-Za-z0-9_-]", "_", group)[:_GROUP_CHARS_MAX]
    if part != group:
        part += "-" + hashlib.sha256(group.encode(errors="backslashreplace")).hexdigest()[:12]
    return name_with_suffix(f"{RETRY_TOPIC_PREFIX}{part}.{source}", "")


async def is_listed(cluster: ClusterClient, name: str) -> bool:
    """Return whether a topic exists, and the user may see it.

    A request by name would create an internal topic. It would also be audited as a denial for the many users
    who have no permission for a retry topic or a state topic. A listing does neither, and is cached until
    topics change.
    """
    version = (await cluster.metadata([], timeout=LOOKUP_TIMEOUT_S)).version
    if cluster not in _listings or _listings[cluster].version < version:
        _listings[cluster] = _Listing(version, {})

    known = _listings[cluster].is_listed
    if name not in known:
        known[name] = bool(await cluster.list_topics([name], timeout=LOOKUP_TIMEOUT_S))
    return known[name]


async def find_retry_topic(cluster: ClusterClient, group: str, source: str) -> TopicView | None:
    """Return a group's retry topic, or None if it does not exist or the user may not see it."""
    name = retry_topic_for(group, source)
    return cluster.cache.topics.get(name) if await is_listed(cluster, name) else None


def timer_kind_of(letter: Record) -> str | None:
    """Return what set the timer whose failure caused this dead letter: "function", "window" or "join".

    Return None if the dead letter is not from a timer. Return "" if it was written by release 1.2 or older,
    which did not record the timer's kind.
    """
    why = dead_letter_headers(letter)
    return why.get("timer", "") if why.get("offset") == str(TIMER_OFFSET) else None


def retry_of(letter: Record, topic: str, partition: int) -> Output:
    """Convert a dead letter to the record that is written to a retry topic."""
    key = letter.key
    headers = letter.headers
    if timer_kind_of(letter) == "window":
        # The retry of a failed window is not ordinary input. It is stored without a key, which it has in a
        # header instead.
        headers = ((WINDOW_KEY_HEADER, key), *headers)
        key = None
    return Output(
        letter.value,
        key=key,
        topic=topic,
        headers=headers,
        partition=partition,
        timestamp_ms=letter.timestamp_ms,
    )


def retried_record(stored: Record, source: str) -> Record:
    """Return what the function receives for a record of the retry topic of ``source``."""
    original = original_record(stored)
    # Headers cannot make a record seem to come from another topic or partition, or pass for a timer.
    offset = 0 if original is None else max(original.offset, 0)
    kept = original or stored
    return Record(
        source,
        stored.partition,
        offset,
        timestamp_ms=kept.timestamp_ms,
        key=kept.key,
        value=kept.value,
        headers=kept.headers,
    )
