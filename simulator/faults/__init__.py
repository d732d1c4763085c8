"""The faults that a run injects. Start with ``nemesis``, which chooses among them."""
