"""Authentication and authorization: users, permissions and the cluster's own certificates.

This package does not depend on the broker, so both protocols, the metadata and the CLI can share it. Only
``oauth`` does I/O, to read the keys that verify tokens. Start reading with ``acls`` (what is permitted), then
``users`` (identities) and ``login`` (how an identity is proved). The settings are in ``settings``. A broker
uses all of this through :class:`raftlog.broker.metadata.access.AccessControl`.
"""
