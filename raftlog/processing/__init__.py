"""Implements ``log.process``: a loop that consumes, transforms, produces and commits.

Start reading at ``workers/process_loop.py``, which contains the loop itself. Each package imports only from
those below it in this list, and its docstring says where to start:

- ``workers`` runs the loop, in the caller's process or in a pool of actors.
- ``sources`` hands records to the loop, from partitions or from a queue. ``mirror`` reads Kafka instead.
- ``state_lookup`` implements ``log.state``.
- ``planning`` checks the arguments, and plans the stages of ``regroup``. ``growth`` widens a stage.
- ``stateful_stage`` is the source for keyed state and event time. It loads, checks and commits partitions.
- ``joins``, ``windows`` and ``aggregates`` implement ``raftlog.joins``, ``raftlog.windows`` and
  ``raftlog.agg``.
- ``engine`` applies records and timers to keyed state, without I/O.
- ``source_protocol`` is the interface of all sources, which share ``group_reader`` and
  ``transaction_budget``.
- ``calling`` calls the user's code, and converts its results.
- ``failures`` decides what a failed call means, and when to retry it.
- ``event_time`` advances the watermarks. Each window or join decides which records are late for it.
- ``stored_state`` defines the stored bytes of keyed state, and holds them in memory.
- ``item`` is one input record with its outcome, and ``private_copies`` keeps calls from sharing objects.

contributing/PROCESSING.md explains the design. This package may import ``queues``, ``client`` and the
foundations.
"""
