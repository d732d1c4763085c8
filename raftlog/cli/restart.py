"""``raftlog restart``: restarts the brokers one at a time, and applies changed options."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftlog.cli import session, start_flags
from raftlog.cli.advice import suggest
from raftlog.cli.durations import duration_option
from raftlog.cli.flags import flag_option
from raftlog.cli.interrupts import postpone_interrupts, warn_if_interrupted
from raftlog.cli.session import ClusterOption, connected, console, say
from raftlog.cli.topics import parse_settings

if TYPE_CHECKING:
    from raftlog.client.cluster.start_options import StartOptions


def restart(
    ctx: typer.Context,
    cluster: ClusterOption = "default",
    options_file: start_flags.OptionsFile = None,
    if_changed: Annotated[
        bool, flag_option("--if-changed", help="Restart only the brokers whose settings have changed.")
    ] = False,
    timeout: Annotated[
        float,
        duration_option("--timeout", least_s=1, help="How long to wait for each broker to be in sync."),
    ] = 600.0,
    brokers: start_flags.Brokers = None,
    replace_after: Annotated[
        float | None,
        duration_option("--replace-after", help="Replace a broker that has been unreachable for this long."),
    ] = None,
    kafka_port: start_flags.KafkaPort = None,
    kafka_host: start_flags.KafkaHost = None,
    kafka_advertised: start_flags.KafkaAdvertised = None,
    config: start_flags.Config = None,
    label_selector: start_flags.LabelSelector = None,
    broker_cpus: start_flags.BrokerCpus = None,
    broker_memory: start_flags.BrokerMemory = None,
) -> None:
    """Restart the brokers one at a time, and apply changed options.

    A broker is stopped only while all replicas are in sync, so replicated topics stay available. With an
    options file, the file replaces the cluster's options. Without one, the cluster keeps the options that
    you do not give. If a broker does not start with the new options, the previous ones are restored.

    If the file lacks the cluster's archive, the command warns, and with --if-changed it fails.

    If the command is interrupted, the cluster keeps running. Repeat it with --if-changed. While it replaces
    the metadata actor, Ctrl-C takes a few seconds. If it is killed during that step, other commands cannot
    find the cluster until you run `raftlog start --recover-only` with your options.
    """
    from raftlog.api.lifecycle import checked_options
    from raftlog.client.cluster.start_options import StartOptions

    flags: dict[str, Any] = {
        "brokers": brokers,
        "replace_after": replace_after,
        "label_selector": parse_settings(label_selector) if label_selector else None,
        "broker_cpus": broker_cpus,
        "broker_memory": broker_memory,
    }
    given_flags = {name: value for name, value in flags.items() if value is not None}
    settings = start_flags.broker_settings(
        config, kafka_port=kafka_port, kafka_host=kafka_host, kafka_advertised=kafka_advertised
    )
    options = checked_options(
        StartOptions(
            cluster,
            options_file=options_file,
            config=settings,
            explicit=frozenset(given_flags),
            **given_flags,
        )
    )

    find_options = session.session(ctx).options
    assert find_options is not None, "a restart needs a Ray cluster"
    running = find_options(cluster)
    from raftlog.actors.cluster.rolling_restart import RollingRestart

    # Without an options file, the flags change the running options. With one, the file and the flags replace
    # them.
    if options.options_file is None:
        options = changed_options(running, options)
    elif given_flags or settings:
        say(f"warning: add these options to {options.options_file}, or the next start will not have them")

    with connected(ctx, cluster, explain=False) as log:
        with warn_if_interrupted(lambda: "the restart is incomplete; run it again to finish it"):
            # The last argument keeps Ctrl-C from interrupting the replacement of the metadata actor.
            rolling = RollingRestart(log, timeout, say, lambda: postpone_interrupts(_finishing_step()))
            restarted = rolling.run(options, if_changed=if_changed)
        count = len(restarted)
        done = f"{count} broker{'' if count == 1 else 's'} restarted" if count else "no broker had to restart"
        console().print(f"cluster {cluster} has its options: {done}", markup=False)


def changed_options(running: StartOptions, changes: StartOptions) -> StartOptions:
    """Return the options of the running cluster, with those that the user has given replaced."""
    import msgspec

    from raftlog.config import BrokerConfig

    settings = BrokerConfig._given_in(changes.config)
    given = {name: getattr(changes, name) for name in changes.explicit}
    return msgspec.structs.replace(running, config=dict(running.config or {}) | settings, **given)


def _finishing_step() -> str:
    """Return the notice for a user who interrupts the restart while the metadata actor is being replaced."""
    return (
        "stopping as soon as the metadata actor has been replaced; if you interrupt again, run "
        f"{suggest('raftlog start --recover-only')} with the cluster's options afterwards"
    )
