"""What an operator does about dead letters."""

from collections.abc import Iterator, Sequence

from simulator.year.health import find_problems
from simulator.year.site import OPERATOR, Site


def wait_for_dead_letters(site: Site, topic: str, values: Sequence[bytes]) -> list[str]:
    """Wait until a topic has exactly these dead letters and ``health`` reports them, and return their ids."""
    log = site.connect(OPERATOR)
    ids: list[str] = []

    def obstacles() -> Iterator[str]:
        letters = site.run(OPERATOR, log.dead_letters(topic, limit=len(values) + 1))
        ids[:] = [each.id for each in letters]
        if sorted(each.value or b"" for each in letters) != sorted(values):
            yield f"{topic} has {len(letters)} dead letters, which differ from its {len(values)} bad records"
        elif not any(each.kind == "dead" and topic in each.what for each in find_problems(site)):
            yield f"health does not report the dead letters of {topic}"

    site.wait(obstacles, "dead letters")
    return ids


def remove_dead_letters(site: Site, topic: str, values: Sequence[bytes]) -> None:
    """Remove a topic's dead letters, once it has exactly these and ``health`` reports them."""
    ids = wait_for_dead_letters(site, topic, values)
    site.run(OPERATOR, site.connect(OPERATOR).remove_dead_letters(topic, ids))
    site.counts["dead letters removed"] += len(ids)
