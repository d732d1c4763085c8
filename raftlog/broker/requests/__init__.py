"""The handlers of the requests that reach a broker's server.

Begin with ``dispatcher.py``, which handles each request or passes it to another module:

- ``produce.py`` and ``fetch.py`` write and read records. ``reading.py`` decides what a fetch may return, also
  for Kafka clients. ``truncation_check.py`` detects consumers whose records were lost.
- ``coordinator_requests.py`` forwards requests to the group and transaction coordinators.
- ``admin_requests.py`` changes topics and brokers, and ``controller_requests.py`` serves the controller.
- ``security_requests.py`` manages users, ACLs and quotas. ``permissions.py`` has the table of the permissions
  that each request needs.
- ``queue_requests.py`` serves the workers of task queues, and ``queue_admin_requests.py`` their operators.
  ``schedule_requests.py`` manages repeating tasks.
- ``metadata_requests.py`` describes the cluster, and ``status.py`` a broker and its replicas.
- ``peer_requests.py`` serves other brokers, for repairs and for cuts.

A leader's *staged* state includes its uncommitted entries. A *volume* is a compacted or remote segment file,
and a *cut* is a snapshot of the whole cluster in the archive.
"""
