"""Classifies every setting of Ray Data by whether it can drop, repeat or reorder rows.

If a new Ray fails the first test, read what the setting does. Then add it to one of the lists here, or
override it in ``raftlog/data/run_settings.py``.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
import ray.data
from ray.data import DataContext
from waiting import until

import raftlog
from raftlog.data.run_settings import WRITE_SETTINGS, all_or_nothing
from tests.data.data_kit import fill, positions
from tests.data.tables.lake_kit import Lake

DROPS_ROWS = "checkpoint_config max_errored_blocks"
"""These are off while raftlog writes."""
REORDERS_ROWS = "preserve_order"
"""This is on for every read of a topic, and for the writes that depend on the order."""
RUNS_TASKS_AGAIN = """
    actor_init_max_retries actor_init_retry_on_errors actor_task_retry_on_errors delta_config
    enable_ray_data_reconstruction iceberg_config lance_config max_consecutive_actor_init_deaths
    max_map_retries retried_io_errors retried_map_errors task_pool_data_task_remote_args
    write_file_retry_on_errors
"""
"""These repeat work. Ray skips as many blocks as it already has, and ``block_watch.py`` detects if those are
not the same blocks. A write task only returns files or batches, of which the driver commits those of one
attempt.
"""
ONLY_IN_SHUFFLES = """
    default_hash_shuffle_parallelism enable_aggregate_shuffle_elimination gpu_shuffle_num_actors
    gpu_shuffle_rmm_pool_size gpu_shuffle_setup_timeout_s gpu_shuffle_spill_memory_limit
    hash_aggregate_operator_actor_num_cpus_override hash_shuffle_aggregator_health_warning_interval_s
    hash_shuffle_operator_actor_num_cpus_override hash_shuffle_reduce_batch_size
    hash_shuffle_reduce_get_timeout_s join_operator_actor_num_cpus_override max_hash_shuffle_aggregators
    max_hash_shuffle_finalization_batch_size min_hash_shuffle_aggregator_wait_time_in_s
    pipeline_push_based_shuffle_reduce_tasks shuffle_compression shuffle_input_batch_bytes shuffle_strategy
    small_shuffle_chunk_size use_disk_based_hash_shuffle use_polars use_polars_sort use_push_based_shuffle
"""
"""These choose how Ray sorts, shuffles, groups or joins. Those operations keep every row, and no order."""
CONVERTS_VALUES = """
    arrow_fixed_shape_tensor_format batch_to_block_arrow_format enable_arrow_backed_pandas_conversion
    enable_fallback_to_arrow_object_ext_type enable_pandas_block enable_tensor_extension_casting
    enforce_schemas pandas_block_ignore_metadata use_arrow_tensor_v2
"""
"""These change the types in which a block holds its rows."""
SCHEDULES_WORK = """
    actor_locality_enabled actor_prefetcher_enabled autoscaling_config decoding_size_estimation
    default_map_logical_memory_enabled downstream_capacity_backpressure_ratio
    enable_dynamic_output_queue_size_backpressure enable_lineage_reconstruction_resource_accounting
    exclude_resources execution_no_progress_timeout_s isolate_read_workers label_selector large_args_threshold
    max_num_blocks_in_streaming_gen_buffer max_tasks_in_flight_per_actor min_parallelism
    object_store_memory_pressure_fraction object_store_reservation_overshoot_ratio
    op_resource_reservation_enabled op_resource_reservation_ratio output_backpressure_guard_release_interval_s
    override_object_store_memory_limit_fraction read_op_min_num_blocks resource_limits scheduling_strategy
    scheduling_strategy_large_args target_max_block_size target_min_block_size wait_for_min_actors_s
    eager_free enable_actor_pool_on_exit_hook locality_with_output
"""
"""These decide the size of blocks, and when and where tasks run. A timeout fails the whole Dataset."""
ONLY_REPORTS = """
    accurate_map_phase_timing custom_execution_callback_classes dataset_logger_id enable_auto_log_stats
    enable_get_object_locations_for_metrics enable_operator_progress_bars enable_per_node_metrics
    enable_progress_bar_name_truncation enable_progress_bars enable_rich_progress_bars
    enable_stats_summary_collection execution_idx issue_detectors_config kv_configs log_internal_stack_trace
    memory_usage_poll_interval_s per_stage_map_timing print_on_execution_start raise_original_map_exception
    trace_allocations use_legacy_dataset_ids use_ray_tqdm verbose_progress verbose_stats_logs
    warn_on_driver_memory_usage_bytes log_internal_stack_trace_to_stdout
"""
"""These affect logs, metrics, errors and names."""
FOR_OTHER_APIS = """
    enable_aggregation_based_preprocessors s3_try_create_dir streaming_read_buffer_size use_datasource_v2
"""
"""These belong to Ray's preprocessors, and to how it opens files."""
CLASSES = (
    *(DROPS_ROWS, REORDERS_ROWS, RUNS_TASKS_AGAIN, ONLY_IN_SHUFFLES),
    *(CONVERTS_VALUES, SCHEDULES_WORK, ONLY_REPORTS, FOR_OTHER_APIS),
)

ROWS = pa.schema({"id": pa.string(), "version": pa.int64()})


def test_every_setting_of_ray_data_is_classified() -> None:
    context = DataContext()
    attributes = {*vars(context), *vars(context.execution_options)} - {"execution_options"}
    classified = [name for each in CLASSES for name in each.split()]
    assert len(classified) == len(set(classified))
    # Ray stores a setting that has a property under the same name with an underscore.
    assert {name.removeprefix("_") for name in attributes} - set(classified) == set()
    assert set(DROPS_ROWS.split()) <= set(WRITE_SETTINGS)


def test_a_write_leaves_the_settings_as_it_found_them() -> None:
    context = DataContext()
    context.max_errored_blocks = 7
    with pytest.raises(KeyError), all_or_nothing(context, in_order=True):  # noqa: PT012
        assert (context.max_errored_blocks, context.execution_options.preserve_order) == (0, True)
        raise KeyError
    assert (context.max_errored_blocks, context.execution_options.preserve_order) == (7, False)


def read_versions(log: raftlog.Log, topic: str, **options: Any) -> ray.data.Dataset:
    """Write 20 versions of 100 keys to one partition, and return a Dataset that has them in three blocks."""
    if topic not in log.topics():
        log.create_topic(topic)
        with log.producer() as producer:
            for version in range(2000):
                row = {"id": f"k{version % 100}", "version": version}
                producer.send(topic, json.dumps(row).encode(), key=row["id"].encode())
    columns = ["key", "tombstone"]
    return raftlog.read_topic(
        topic, schema=ROWS, record_columns=columns, override_num_blocks=3, log=log, **options
    )


def delay_first_block(ds: ray.data.Dataset, marker: Path, failure: Path | None = None) -> ray.data.Dataset:
    """Hold the first block back until the second is done. With ``failure``, the first block then fails
    once.
    """

    def hold_back(rows: pa.Table) -> pa.Table:
        if rows["version"][-1].as_py() == 1999:  # With two tasks at a time, the second one has ended by now.
            marker.touch()
        if rows["version"][0].as_py() == 0:
            until("the last block has started", marker.exists)
            if failure is not None and not failure.exists():
                failure.touch()
                raise ValueError("the first rows fail")
        return rows

    return ds.map_batches(hold_back, batch_format="pyarrow", batch_size=None, concurrency=2, num_cpus=0.25)


@pytest.mark.ray
@pytest.mark.usefixtures("ray_data")
class TestOnRay:
    def test_an_upsert_of_a_materialized_dataset_keeps_the_newest_rows(
        self, log: raftlog.Log, tmp_path: Path
    ) -> None:
        ds, lake = read_versions(log, "materialized", group="materializers"), Lake("delta", tmp_path)
        rows = delay_first_block(ds, tmp_path / "done").materialize()
        assert [row["version"] for row in rows.take_all()] == [*range(2000)]
        lake.write(rows, create=ROWS, key="id", commit=("materializers", raftlog.offsets_of(ds)), log=log)
        assert sorted(lake.rows("version")) == [(version,) for version in range(1900, 2000)]
        assert not DataContext.get_current().execution_options.preserve_order

    def test_iterating_keeps_the_order_of_a_partition(self, log: raftlog.Log, tmp_path: Path) -> None:
        ds = delay_first_block(read_versions(log, "iterated"), tmp_path / "done")
        assert [each for rows in ds.iter_batches() for each in rows["version"]] == [*range(2000)]

    @pytest.mark.parametrize("kind", ["delta", "iceberg", "parquet"])
    def test_a_write_that_is_run_again_ignores_the_checkpoint_of_ray(
        self, log: raftlog.Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
    ) -> None:
        from ray.data.checkpoint import CheckpointConfig

        checkpoints = CheckpointConfig(id_column="version", checkpoint_path=str(tmp_path / "checkpoints"))
        monkeypatch.setattr(DataContext.get_current(), "checkpoint_config", checkpoints)
        lake, name = Lake(kind, tmp_path), f"checkpointed-{kind}"

        def write() -> None:
            ds = read_versions(log, name, group=name)
            rows = delay_first_block(ds, tmp_path / "done", tmp_path / "failed")
            # With the same options, Ray fuses the write into the tasks of the transformation.
            options = {"concurrency": 2, "ray_remote_args": {"num_cpus": 0.25}}
            lake.write(rows, create=ROWS, commit=(name, raftlog.offsets_of(ds)), log=log, **options)

        with pytest.raises(ValueError, match="the first rows fail"):
            write()
        write()
        assert sorted(lake.rows("version")) == [(version,) for version in range(2000)]

    def test_a_function_that_ray_retries_repeats_no_row(
        self, log: raftlog.Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        if not hasattr(DataContext, "retried_map_errors"):
            pytest.skip("this Ray does not retry functions")
        for name, value in {"retried_map_errors": True, "max_map_retries": 2}.items():
            monkeypatch.setattr(DataContext.get_current(), name, value)
        monkeypatch.setattr(DataContext.get_current(), "target_max_block_size", 1000)

        def fail_once(rows: pa.Table) -> pa.Table:
            if 500 in rows["version"].to_pylist() and not (tmp_path / "failed").exists():
                (tmp_path / "failed").touch()
                raise ValueError("try again")
            return rows

        lake, ds = Lake("delta", tmp_path), read_versions(log, "retried")
        lake.write(ds.map_batches(fail_once, batch_format="pyarrow", batch_size=100), create=ROWS, log=log)
        assert (tmp_path / "failed").exists()
        assert sorted(lake.rows("version")) == [(version,) for version in range(2000)]

    def test_a_read_for_a_group_skips_no_failed_block(
        self, log: raftlog.Log, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(DataContext.get_current(), "max_errored_blocks", -1)
        fill(log, "errored", range(10))

        def fail(rows: Any) -> Any:
            raise ValueError("no block passes")

        with pytest.raises(Exception, match="no block passes"):  # noqa: PT012
            for batch in raftlog.stream("errored", group="erring", until="end", log=log):
                batch.map_batches(fail).materialize()
        assert positions(log, "erring", [("errored", 0)]) == {}
        # Without a group, no offsets are committed, so the program's setting applies.
        assert raftlog.read_topic("errored", log=log).map_batches(fail).materialize().count() == 0
