"""Turns the arguments of ``log.process`` into stages, and prepares their groups and topics.

Start with ``stages``, which plans one stage for each ``regroup``, and validates each with ``arguments``.
``internal_topics`` creates and trims the topics between stages. ``reshaping`` lets a pipeline continue after
a stage was added or removed, with the offsets that ``stage_start`` has recorded.
"""
