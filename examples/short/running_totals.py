"""Keeps a balance for each account. Run it again, and the balances continue from the stored state."""

import raftlog


def add_to_balance(record: raftlog.Record, state: raftlog.KeyState) -> str:
    """Add a deposit to its account, and return the new balance."""
    state.value = (state.value or 0) + int(record.value)
    return str(state.value)


log = raftlog.start()
log.create_topic("deposits", partitions=4, exist_ok=True)
log.create_topic("balances", config={"cleanup_policy": "compact"}, exist_ok=True)
with log.producer() as producer:
    producer.send_batch("deposits", ["10", "7", "5"], keys=["ann", "bob", "ann"])

log.process("deposits", "balances", "bank", add_to_balance, state=raftlog.State(), until="end").wait()

print(sorted(log.table("balances").items()))  # the newest value of each key
