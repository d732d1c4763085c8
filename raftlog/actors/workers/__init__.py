"""Runs the workers of ``log.process`` as Ray actors.

Start reading at ``processors.py``, which runs in the caller's process and supervises the workers.
``worker_actor.py`` defines the actor of one worker.
"""
