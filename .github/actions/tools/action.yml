name: Install the tools
description: Installs Python and micromamba, with which the Makefile and .ci/run install everything else.

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v5
      with:
        python-version: "3.11"
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
