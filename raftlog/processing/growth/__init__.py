"""Gives a stage that reads a ``regroup`` more partitions, and moves its state to them.

A stage grows from *n* partitions to a multiple of *n*. Each new partition (a *child*) then takes the keys of
one old partition (its *parent*), whose watermarks it inherits. A *move* has these steps:

1. The mover stores a *marker* with the target in the metadata of the stage's committed offsets.
2. It adds the partitions to the state topic and to the internal topics that the stage reads.
3. It writes a *boundary* record behind the records that wait in each parent, and copies the parents' progress
   records to the children.
4. It appends the waiting records to their keys' partitions again, and moves the offsets past the originals.
5. It moves the state's entries.
6. It removes the marker.

Each transaction stores the marker together with its writes, so any worker can continue an interrupted move.
Three rules keep everybody else out:

- All movers of a pipeline have the same transactional id, so a new one fences its predecessor.
- A marker is stored only while the stage, and the stages that write its topics, have no members.
- A worker looks for a marker whenever it has joined its group. If it finds one, it leaves the group until the
  move is finished. Otherwise no move can begin while it is a member, and once it is not, it cannot commit.
"""
