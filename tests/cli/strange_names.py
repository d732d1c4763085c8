"""Unusual and hostile names for groups, transactional ids and clients. Any user of a cluster can choose such
names.
"""

import random


def make_names(source: random.Random, count: int) -> list[str]:
    """Return random group names with quotes, shell metacharacters and control characters."""
    parts = [
        "a",
        "etl-",
        "B_2",
        ".",
        "é",
        "日",
        " ",
        "'",
        '"',
        "`id`",
        "$(id)",
        "${HOME}",
        "\\",
        "\n",
        "\r",
        "\t",
    ]
    parts += [
        *"!#%&*()=+[]{}|;:,<>?/~@^-",
        "\x1b[2J",
        "\x1b]0;t\x07",
        "\x9b",
        "\x7f",
        "\u202e",
        "\u2066",
        "\u2028",
    ]
    return ["".join(source.choices(parts, k=source.choice((1, 2, 3, 5, 100))))[:249] for _ in range(count)]
