name: Install the tools
description: Installs Python and micromamba, with which the Makefile and .ci/run install everything else.

inputs:
  python:
    description: The version of Python.
    default: "3.11"

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v7
      with:
        python-version: ${{ inputs.python }}
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
