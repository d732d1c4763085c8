name: Bug report
description: Something does not work as the manual says.
body:
  - type: markdown
    attributes:
      value: >-
        If the bug lets someone read or change data without permission, do not describe it here, and follow SECURITY.md.
        Remove passwords, tokens and private records from what you paste. Never attach a data directory or an archive,
        because they contain your records.
  - type: textarea
    id: problem
    attributes:
      label: What did you do, what did you expect, and what happened?
      description: A short program that shows the bug on a `raftlog.testing.LocalCluster` helps most.
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions and state
      description: >-
        Paste the output of `raftlog --version`, `ray --version`, `python --version`, `raftlog health` and `raftlog status`.
      render: text
    validations:
      required: true
  - type: textarea
    id: traceback
    attributes:
      label: The whole traceback
      description: A `raftlog` command prints it if you set `RAFTLOG_LOG_LEVEL=debug`.
      render: text
  - type: textarea
    id: logs
    attributes:
      label: The brokers' log files
      description: Paste or attach the lines from the time of the failure.
