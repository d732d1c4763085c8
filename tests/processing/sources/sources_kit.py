"""A function that copies numbered records, and a helper that reads the numbers back."""


def numbers(world, topic="out"):
    return sorted(int(each.split()[0]) for each in world.values(topic))


def echo(record, state=None):
    return record.value
