"""Implements ``log.mirror``, which copies a topic of a running Kafka exactly once.

Start reading at ``source``, which plugs into the loop of ``log.process``. ``partition`` tracks each
partition's progress and decides at which Kafka offset copying continues, without any I/O. ``feed`` runs the
requests to Kafka, through the interface in ``kafka_client``, which ``librdkafka`` implements. ``destination``
creates, searches and writes raftlog's topic, and ``arguments`` validates the call.

A mirror stores each partition's progress as a *progress note* in the metadata of its committed offset. The
notes are defined in ``raftlog.model.mirror_notes``. Windows and joins use them in
``raftlog.processing.event_time.mirrored_inputs``.

These rules make the copy exact:

- The workers form one group with a fixed name, and a transaction holds both the copies and their notes. This
  prevents a former owner, or a second program, copying records again.
- A new owner continues at the later of the note and the last copy's header. It ignores the position in a note
  for another topic id. This prevents a restore of the topic losing records, or a rewind of the group
  repeating them.
- The id of Kafka's topic is requested between each read and its commit. Reading resumes with a seek to the
  last record's leader epoch. This prevents librdkafka continuing silently in a recreated or truncated
  partition.
- A reader with ``idle`` dates its lookups back to the complete time
  (``processing/event_time/mirrored_inputs.py``). This prevents a mirror that is behind making a partition
  look idle.
- For readers, an outage is a break in the mirror's checks, and not a jump of the complete time. This prevents
  long transactions in Kafka, or a quiet mirror's rare commits, restarting the idle time and the grace period
  for ever.
- A join's table, a drain's source and ``log.table`` are loaded only once the mirror has a complete time. This
  prevents results from half a topic.
- Descriptions and metrics take the lag from the notes, and a deployment counts only copies and advancing
  complete times as progress. This prevents a mirror with a wrong address looking as if it had caught up.
"""
