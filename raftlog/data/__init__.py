"""Ray Data integration: topics as exactly-once sources and sinks of pipelines, and as streams of
micro-batches.

A Dataset reads fixed offset ranges, called *spans*. A task that Ray retries, or a Dataset that is executed
twice, therefore reads the same records. ``planning.py`` resolves the offsets once, on the driver, and
``spans.py`` splits them into read tasks, even within one partition. ``reading.py`` implements a read task,
and ``source.py`` implements Ray Data's interface.

A Dataset is written in a single transaction on the driver (``sink.py``). The tasks only encode record batches
(``encoding.py``, ``table_rows.py``) and return them through Ray's object store. Ray uses the result of only
one attempt of each task, so a retried task causes no duplicates in the topic. Once all batches are ready, the
driver sends them, together with the group's offsets up to which the input was read. ``topic_rejects.py``
turns the rows that cannot be encoded into dead letters, and ``row_search.py`` finds those rows.

``streaming.py`` combines reading and writing into an unbounded iterator of micro-batches. ``groups.py`` looks
up the committed offsets of consumer groups.

When a schema is used, ``value_types.py`` determines the type of the values, ``typed.py`` converts them to
columns, and ``naming.py`` names the columns. ``lineage.py`` and ``read_note.py`` let a writer find out how
its rows were read. ``ray_internals.py`` guards the uses of Ray Data's private API, and ``run_settings.py``
overrides the settings with which Ray would drop or reorder rows. ``block_watch.py`` detects retries that
would lose or repeat rows.

``column_batches.py`` gives a function of ``log.process`` the same columns as a Dataset has. ``pairing.py``
finds the record of each row that the function returns, ``cells.py`` encodes the rows, and ``unchanged.py``
recovers the values that the function has only passed on.

Records can also be read directly from the archive (``archive_spans.py``, ``archived.py``). There, a *volume*
is an immutable file with older records of one partition, a *tail* is an archived log file with newer
records, and a *cut* is a snapshot of the whole cluster. A *frame* is the encoded form of one log entry.

Start reading with ``source.py``, and then ``sink.py``.
"""
