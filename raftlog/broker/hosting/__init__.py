"""Which replicas run on a broker.

Begin with ``replica_manager.py``: it creates, opens and deletes replicas as the metadata says, and lists them
in the table of ``replica_table.py``. ``replica_repair.py`` repairs damaged ones from peers, and
``housekeeping.py`` lets each drop what it does not need any more. ``dead_letter_counts.py`` counts the dead
letters in those that the broker leads.
"""
