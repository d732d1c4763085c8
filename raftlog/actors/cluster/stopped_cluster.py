"""Finds the archive, data directory and start options of a stopped cluster, from files saved on the nodes."""

from typing import Any, Final

import ray
from msgspec.structs import replace
from ray.exceptions import RayError

from raftlog.actors.nodes.data_dirs import KnownDataDir, recorded_data_dirs
from raftlog.actors.nodes.node_inventory import alive_nodes
from raftlog.actors.nodes.start_records import StartRecord, read_here
from raftlog.actors.options import probe_options
from raftlog.actors.uv_hook import check_workers_can_start
from raftlog.client.cluster.options_file import configured_data_dir, with_options_file
from raftlog.client.cluster.start_options import StartOptions
from raftlog.config import BrokerConfig
from raftlog.errors import RequestTimeout

_TIMEOUT_S: Final = 120.0


def last_start_options(name: str) -> StartOptions:
    """Return the options with which to restore a stopped cluster. Ray must be initialised.

    The options come from the options file if there is one, and otherwise from the cluster's last start. If no
    node has a record of the cluster, the defaults are used.

    Raises:
        RequestTimeout: A node did not respond.
    """
    options = with_options_file(StartOptions(name=name))
    data_dir = configured_data_dir(name)
    place, record = _newest_records(name, data_dir)

    config: dict[str, Any] = {"archive": place.archive} if place and place.archive else {}

    if record is not None and options.options_file is None:
        config |= {key: value for key, value in record.options.items() if key in BrokerConfig.model_fields}
        others = (record.options.keys() - config.keys()) & set(StartOptions.__struct_fields__)
        options = replace(options, **{key: record.options[key] for key in others})

    if record is not None and place is not None and data_dir is None:
        # Pass the data directory that the cluster used last. ``raftlog.start`` would not choose that
        # directory by itself if an interrupted restore has left it empty.
        options = replace(options, data_dir=place.data_dir)
    return replace(options, config=config | BrokerConfig._given_in(options.config))


def _newest_records(name: str, data_dir: str | None) -> tuple[KnownDataDir | None, StartRecord | None]:
    """Ask all nodes, and return the data directory that was used last and the record of the last start."""
    check_workers_can_start()
    task = ray.remote(_read_records)
    refs = [task.options(**probe_options(node_id)).remote(name, data_dir) for node_id in alive_nodes()]
    if refs:
        _, pending = ray.wait(refs, num_returns=len(refs), timeout=_TIMEOUT_S)
        if pending:
            raise RequestTimeout(f"a node did not report how cluster {name!r} was last started")

    data_dirs: list[KnownDataDir] = []
    records: list[StartRecord] = []
    for ref in refs:
        try:
            place, record = ray.get(ref)
        except RayError:
            # Ignore a node on which the task fails. A node that runs no broker may not have raftlog
            # installed.
            continue
        if place is not None:
            data_dirs.append(place)
        if record is not None:
            records.append(record)

    last_data_dir = max(data_dirs, key=lambda place: place.used_ms, default=None)
    last_record = max(records, key=lambda record: record.sequence, default=None)
    return last_data_dir, last_record


def _read_records(name: str, data_dir: str | None) -> tuple[KnownDataDir | None, StartRecord | None]:
    """Return the data directory that the cluster last used on this node, and the saved details of its last
    start.
    """
    places = [
        known.place for known in recorded_data_dirs(name, data_dir or "") if known.is_asked or not data_dir
    ]
    place = max(places, key=lambda candidate: candidate.used_ms, default=None)
    folder = data_dir or (place and place.data_dir)
    return place, read_here(folder) if folder else None
