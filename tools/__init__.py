"""Tools that generate source files and manual pages. Tests check that the generated files are up to date."""
