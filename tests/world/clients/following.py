"""Follows a compacted topic with ``log.table``."""

from tests.published.client import Client
from tests.world.clients.trying import trying


def follower(client: Client, topic: str, pause_s: float = 1.0) -> None:
    """Poll the table, and record its changes as ``rows`` events.

    The field ``changed`` maps each changed key to its value, or to "" if the key was deleted. The field
    ``whole`` is true only in the final event, which is recorded after the table has caught up with the topic.
    """

    def follow() -> None:
        before: dict[str, str] = {}
        client.history.note("opened", topic=topic)
        with client.log.table(topic) as table:
            table.catch_up()
            while True:
                is_last = client.over.wait(pause_s)
                if is_last:
                    table.catch_up(timeout=60)
                rows = {
                    key.decode(): value.split(b" ", 1)[0].decode() for key, value in table.snapshot().items()
                }
                changed = {key: value for key, value in rows.items() if before.get(key) != value}
                changed |= dict.fromkeys(before.keys() - rows.keys(), "")
                if changed or is_last:
                    client.history.note("rows", topic=topic, changed=changed, whole=is_last)
                before = rows
                if is_last:
                    return

    trying(client, follow)
