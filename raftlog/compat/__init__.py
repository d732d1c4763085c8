"""Keeps programs and pickles of other releases working: moved modules, added fields and deprecations."""
