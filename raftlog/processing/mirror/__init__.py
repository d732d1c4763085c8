"""Implements ``log.mirror``, which copies a topic of a running Kafka exactly once.

Start reading at ``source``, which plugs into the loop of ``log.process``. ``partition`` tracks each
partition's progress and decides at which Kafka offset copying continues, without any I/O. ``feed`` runs the
requests to Kafka, through the interface in ``kafka_client``, which ``librdkafka`` implements. ``destination``
creates, searches and writes raftlog's topic, and ``arguments`` validates the call.

A mirror stores each partition's progress as a *progress note* in the metadata of its committed offset. The
notes are defined in ``raftlog.record.mirror_notes``. Windows and joins use them in
``raftlog.processing.state.mirrored_inputs``.
"""
