"""The command-line options that ``raftlog start``, ``restart`` and ``autostart`` share."""

from pathlib import Path
from typing import Annotated

import typer

from raftlog.cli.topics import parse_settings

OptionsFile = Annotated[
    Path | None,
    typer.Option(
        "--options",
        metavar="FILE",
        help="A YAML file with the cluster's options, which other options override. Default: the file in "
        "RAFTLOG_OPTIONS.",
    ),
]
Brokers = Annotated[
    int | None,
    typer.Option(
        "--brokers", "-b", min=1, help="Number of brokers to start. Default: one per node, up to about 30."
    ),
]
KafkaPort = Annotated[
    int | None,
    typer.Option(
        min=0,
        max=65535,
        help="Accept Kafka clients on this port of each node. With 0, a free port is chosen.",
    ),
]
KafkaHost = Annotated[
    str | None,
    typer.Option(
        metavar="ADDRESS",
        help="Bind the Kafka port to this address; 0.0.0.0 means all interfaces. Unless it is a loopback "
        "address, clients must log in. Default: 127.0.0.1.",
    ),
]
KafkaAdvertised = Annotated[
    str | None,
    typer.Option(
        metavar="HOST[:PORT]",
        help="Address to advertise to Kafka clients, if it differs from the bound one. {broker_id} "
        "is replaced by the broker's id.",
    ),
]
Config = Annotated[
    list[str] | None,
    typer.Option(
        "--config", metavar="KEY=VALUE", help="A broker setting, such as num_partitions=6. Repeatable."
    ),
]
LabelSelector = Annotated[
    list[str] | None,
    typer.Option(
        "--label-selector",
        metavar="LABEL=CONDITION",
        help="Run brokers only on nodes with this Ray label, such as 'ray.io/market-type=!spot'. Repeatable.",
    ),
]
BrokerCpus = Annotated[
    float | None,
    typer.Option(min=0, metavar="NUMBER", help="Reserve this many of Ray's CPUs for each broker."),
]
BrokerMemory = Annotated[
    str | None, typer.Option(metavar="SIZE", help="Reserve this much of Ray's memory for each broker.")
]


def broker_settings(config: list[str] | None, **named: object) -> dict[str, object]:
    """Combine the ``--config`` options with the settings that have an option of their own."""
    return parse_settings(config or []) | {name: value for name, value in named.items() if value is not None}


def typed_options(ctx: typer.Context) -> frozenset[str]:
    """Return the names of the options that were given on the command line."""
    sources = {name: ctx.get_parameter_source(name) for name in ctx.params}
    return frozenset(name for name, source in sources.items() if source and source.name == "COMMANDLINE")
