"""The deployed pipeline, which copies a topic on a Ray actor."""

import raftlog

raftlog.connect().process("numbers", "copies", "copy", lambda record: record.value, workers=1).wait()
