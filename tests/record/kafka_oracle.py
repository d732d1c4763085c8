"""kafka-python's implementation of the formats, to compare ours with."""

from kafka.partitioner.default import murmur2 as their_murmur2
from kafka.record.default_records import DefaultRecordBatch as TheirBatch
from kafka.record.default_records import DefaultRecordBatchBuilder as TheirBuilder

__all__ = ["TheirBatch", "TheirBuilder", "their_murmur2"]
