"""Runs the command line as ``python -m raftlog``."""

from raftlog.cli.main import main

if __name__ == "__main__":
    main()
