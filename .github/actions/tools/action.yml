name: Install the tools
description: Installs Python and micromamba, with which the Makefile and .ci/run install everything else.

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v7
      with:
        python-version-file: .python-version
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
