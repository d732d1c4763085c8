"""Enters processors in the registry of running code (``raftlog.client.work.registry``)."""

import asyncio
from collections.abc import Sequence
from typing import Final

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.work.registry import Registration
from raftlog.processing.planning.stages import PlannedStage

_CODE_SETTINGS: Final = (
    "value_deserializer",
    "value_serializer",
    "event_time",
    "fn_constructor_args",
    "fn_constructor_kwargs",
)


def registration_of(
    cluster: ClusterClient, stages: Sequence[PlannedStage], loop: asyncio.AbstractEventLoop | None = None
) -> Registration:
    """Describe a processor that is about to start."""
    steps = [(function, work.sink) for work, function in stages]
    settings = [getattr(work.config, name) for work, _ in stages for name in _CODE_SETTINGS]
    sources = {topic for work, _ in stages for topic in work.source if topic not in work.regrouped}
    return Registration.of(cluster, stages[-1].work.group, sources, steps, settings, loop=loop)
