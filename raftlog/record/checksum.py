"""CRC-32C, the checksum of Kafka's record batches and of all of raftlog's files."""

from typing import Final

from fastcrc import crc32

crc32c: Final = crc32.iscsi
"""Return the CRC-32C of a contiguous buffer. A second argument continues the checksum of the preceding bytes.

CRC-32/ISCSI is another name of CRC-32C. The function releases the GIL for buffers of 16 KiB or more.
"""
