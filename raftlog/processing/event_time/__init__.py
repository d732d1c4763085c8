"""The rules by which watermarks advance.

Start with ``clock``, which owns the watermark of one source partition, and applies ``lateness`` to it.
``inputs`` pairs each clock with the records that wait, and ``partition`` combines a partition's inputs with
its state. ``outliers`` recognizes a single record that is far ahead.
``idleness`` and ``mirrored_inputs`` decide when a watermark may advance without records,
and ``forwarding`` when it is sent to the next stage. ``window_bounds`` computes the windows to which a time
belongs.

Each operator decides whether a record is late for that watermark, and then returns ``LATE``
(``engine/operator.py``). A window's rule depends on its end, and a join's on its bounds.

The parts that need the state topic are ``peers``, ``drain`` and ``report`` in ``stateful_stage``.
"""
