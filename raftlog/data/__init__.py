"""Ray Data: topics as exactly-once sources and sinks of pipelines, and streams of micro-batches.

A Dataset reads fixed ranges of offsets, so a task that Ray runs again, or a Dataset that is executed twice,
reads the same records. ``spans.py`` resolves the offsets once, on the driver, and splits them into read
tasks, also within a partition. ``reading.py`` is what a read task does, and ``source.py`` has the interface
for Ray Data.

A Dataset is written in one transaction of the driver (``sink.py``). The tasks only encode record batches
(``encoding.py``) and return them through Ray's object store. Ray uses the result of one attempt of each task,
so nothing that a task does twice is visible in a topic. When all batches are there, the driver sends them,
together with the group's offsets up to which they were read.

``streaming.py`` combines both into an unbounded iterator of micro-batches. ``groups.py`` finds the groups'
committed offsets.

With a schema, ``value_types.py`` finds out what the values are, ``typed.py`` makes columns of them, and
``naming.py`` says what these are called. ``lineage.py`` tells a writer how its rows were read, with the
help of ``read_note.py``.

Begin with ``source.py``, then read ``sink.py``.
"""
