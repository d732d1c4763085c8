"""Implements ``log.mirror``, which copies a topic of a running Kafka exactly once.

Start reading at ``source``, which plugs into the loop of ``log.process``. ``partition`` decides where each
partition continues and what its note says, and does no I/O. ``feed`` runs the requests to Kafka, through the
interface in ``kafka_client``, which ``librdkafka`` implements. ``destination`` creates, searches and writes
raftlog's topic, and ``arguments`` validates the call.

The notes are defined in ``raftlog.record.mirror_notes``. Windows and joins use them in
``raftlog.processing.state.mirrored_inputs``.
"""
