"""Generates the reference page for limits. Each number refers to a constant, as ``figures.py`` explains."""

import re
from typing import Final

from tools.reference.figures import figure
from tools.reference.markdown import joined, table

_INTRODUCTION: Final = """\
This page lists raftlog's limits. Each number is a maximum, unless its row says otherwise. A limit is fixed
unless its row names a [setting](settings.md) or an argument that changes it."""
_LIMITS: Final = {
    "Sizes of records and requests": {
        "Size of a record or a batch of records": "{config.TopicConfig.max_message_bytes} by default. The "
        "topic setting `max_message_bytes` changes this limit.",
        "Highest allowed value of `max_message_bytes`": "{record.batch.BATCH_BYTES_LIMIT}",
        "Size of a batch after decompression": "{compression.UNCOMPRESSED_BYTES_MAX}",
        "Size of the records in one fetch response": "{fetch_response.FETCH_BYTES_MAX}. The last batch in "
        "the response may go beyond this limit.",
        "Size of a request from a user of the Python client, not counting its records": (
            "{rpc.HEADER_BYTES_MAX}"
        ),
        "Total number of partitions, names, tasks and offset ranges in one request from a user of the "
        "Python client": "{rpc.ITEMS_MAX}",
        "Length of the metadata string of a committed offset": (
            "{coordinators.group_offsets.OFFSET_METADATA_MAX} characters"
        ),
    },
    "Lengths of names": {
        "Topic name": "{raftlog.util.names._NAME_CHARS_MAX} characters. The allowed characters are "
        "`a-z A-Z 0-9 . _ -`.",
        "Group id, member id or transactional id": "{raftlog.util.names.ID_LENGTH_MAX} characters",
        "Custom task id": "{queues.custom_ids.ID_CHARS_MAX} characters",
        "Name of a schedule": "{scheduler.NAME_CHARS_MAX} characters",
        "Name of a run of `log.run`": "{runs.core.NAME_LENGTH_MAX} characters",
    },
    "Partitions and brokers": {
        "Number of partitions in a topic": "{metadata_service.TOPIC_PARTITIONS_MAX}",
        "Number of producers that a partition tracks to detect duplicates": (
            "{state.partition.PartitionState.PRODUCERS_MAX}. Beyond this number, the partition forgets the "
            "producer that has been idle longest and has no open transaction."
        ),
        "Number of entries in a partition's list of archived volumes": (
            "{model.volume.LISTED_VOLUMES_MAX}. One entry describes up to "
            "{storage.config.StorageConfig.volumes_per_bundle} "
            "volumes, which are its files in the archive."
        ),
        "Number of brokers that raftlog starts automatically": "One on each node, up to "
        "{sizing.USUAL_NODES} brokers. If the amount of data or the load requires more, raftlog uses up to "
        "{sizing.BROKERS_MAX}. To choose the number yourself, pass `brokers` to `raftlog.start`.",
    },
    "Groups and transactions": {
        "Number of members in a consumer group": "{coordinators.heartbeat_steps.MEMBERS_MAX}",
        "Session timeout of a group member": "{coordinators.heartbeat_steps.SESSION_TIMEOUT_MAX_MS}",
        "Number of groups whose offsets one transaction can commit": "{transaction_coordinator.GROUPS_MAX}",
        "Transaction timeout": "{config.BrokerConfig.transaction_timeout_ms_max} by default. The broker "
        "setting `transaction_timeout_ms_max` changes this limit.",
        "Delay until a transaction that has timed out is aborted": "{transaction_coordinator.ABORT_LATE_MS}. "
        "If another broker becomes the transaction's coordinator, the timeout starts again from zero.",
    },
    "Queues": {
        "Number of queues on one topic": "{state.queues.QUEUES_MAX}",
        "Priority of a task": "from -{task_records.PRIORITY_MAX} to {task_records.PRIORITY_MAX}",
        "Time for which a worker keeps its tasks after it stops sending heartbeats": (
            "{task_queues.SILENT_SESSION_MS}"
        ),
        "Time for which a worker keeps its tasks after its connection closes": (
            "{task_queues.BROKEN_SESSION_MS}"
        ),
        "Delay before a failed record or task is retried": "The random delay stops doubling at "
        "{util.backoff.BACKOFF_MAX_S}. `retry_delay` and a `Retry-After` header can set up to "
        "{util.backoff.DELAY_MAX_S}.",
        "Number of schedules on one topic": "{state.schedules.SCHEDULES_MAX}",
        "Total size of the schedules on one topic": "{state.schedules.BYTES_MAX}",
        "Size of one schedule": "{model.schedule.SCHEDULE_BYTES_MAX}",
        "Interval of a schedule": "from {occurrences.EVERY_MS_MIN} to {occurrences.EVERY_MS_MAX}",
        "Number of missed occurrences for which a schedule creates tasks afterwards": (
            "{occurrences.MISSED_MAX}"
        ),
    },
    "Deployments": {
        "Number of deployments": "{declaration.DEPLOYMENTS_MAX}",
        "Number of replicas of a deployment": "{declaration.REPLICAS_MAX}",
        "Number of stored versions of a deployment": "{declaration.VERSIONS_KEPT}",
        "Size of a deployment's folder": "{packages.ZIP_BYTES_MAX} as a zip file, and "
        "{packages.UNPACKED_BYTES_MAX} before compression",
        "Size of a deployment's zip files on Ray's head, which keeps one for each replica": (
            "{declaration.COPIES_BYTES_MAX}"
        ),
        "Size of a deployment's `runtime_env`, as JSON": "{packages.RUNTIME_ENV_BYTES_MAX}",
        "Size of a deployment's command and options, as JSON": "{declaration.PROGRAM_BYTES_MAX}",
    },
    "Typed columns": {
        "Nesting depth of JSON whose schema is inferred": "{schemas.shapes.DEPTH_MAX} levels. Objects and "
        "lists that are nested more deeply are stored as JSON strings.",
        "Number of top-level fields in JSON whose schema is inferred": "{schemas.shapes.FIELDS_MAX}",
        "Number of Avro array items that are encoded in zero bytes, such as `null`": (
            "{avro_limits.EMPTY_MAX} in each record's value, plus one for each byte of that value"
        ),
        "Size of an Avro decimal": "{avro_limits.DECIMAL_BYTES_MAX}",
        "Number of fields and types in an Avro schema, after its named types are expanded": (
            "{avro_limits.TYPES_MAX}"
        ),
        "Number of failed lookups of schema ids in a registry, for each process": (
            "{schemas.registry_client.MISSES_MAX} in {schemas.registry_client.MISS_S}. "
            "While this limit is reached, the "
            "process decodes a value only if its schema is already cached, or is a version of the subject "
            "that is being read."
        ),
    },
    "Kafka clients": {
        "Number of connections to one broker": "{kafka.listener.CONNECTIONS_MAX}, or half of the broker's "
        "limit on open files if that is lower. Beyond this number, the broker closes the connections that "
        "have been idle longest.",
        "Size of a request that carries no records": "{kafka.connection._REQUEST_BYTES_MAX}",
        "Size of a request that carries records": "{net.frames.FRAME_BYTES_MAX}",
        "Total number of topics, partitions and other array elements in one request": (
            "{lengths.ELEMENTS_MAX}"
        ),
        "Number of members in a share group": "{coordinators.share_groups.MEMBERS_MAX}",
        "Number of records that a share group can have locked in one partition": "{group_settings.LOCKS_MAX}",
        "Number of groups that have their own settings": "{state.metadata.GROUPS_WITH_SETTINGS_MAX}",
        "Number of regular expressions in one request": "{topic_patterns.PATTERNS_MAX}",
        "Length of a regular expression": "{topic_patterns.EXPRESSION_CHARS_MAX} characters",
    },
}


def page() -> str:
    parts = ["# Limits", _INTRODUCTION]
    for title, limits in _LIMITS.items():
        rows = (
            [what, re.sub(r"\{(.*?)\}", lambda name: figure(name[1]), text)] for what, text in limits.items()
        )
        parts += [f"## {title}", table(["quantity", "limit"], rows)]
    return joined(parts)
