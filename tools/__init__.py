"""Programs that write parts of the project's source and manual. Tests compare their output with the files."""
