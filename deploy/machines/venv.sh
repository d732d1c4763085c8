#!/bin/bash
# venv.sh [PYTHON]: creates ~/raftlog-venv on a machine of `ray up`, or rebuilds it if its Python no longer works.
# The default for PYTHON is that of the previous call.
set -euo pipefail
source "$(dirname "$(realpath "$0")")/common.sh"
venv=~/raftlog-venv
remembered=~/.raftlog-upload/.python
(($# == 0)) || echo "$1" > "$remembered"
python=$(< "$remembered")

# The virtual environment is first on the PATH, where it would hide the Python that is meant.
PATH=:$PATH: && while [[ $PATH == *:"$venv/bin":* ]]; do PATH=${PATH/:"$venv/bin":/:}; done && PATH=${PATH:1:-1}
wanted=$("$python" -c 'import sys; print(*sys.version_info[:2], sep="."); sys.exit(sys.version_info < (3, 14))') ||
  fail "\`$python\` must be Python 3.14 or newer. Install such a Python, and name it in the setup_commands." \
    "If the cluster already runs on an older one, follow \"Update Python\" in docs/operate/machines.md."

# Ray rejects a machine whose Python has another minor version, so the user has to change that on all machines at once.
found=$(sed -En 's/^version = ([0-9]+\.[0-9]+).*/\1/p' "$venv/pyvenv.cfg" 2> /dev/null) || true
[[ ${found:-$wanted} == "$wanted" ]] ||
  fail "$venv was built with Python $found, but \`$python\` is Python $wanted. To keep $found, install it, and name it in" \
    "the setup_commands. To change to $wanted, stop the cluster, delete $venv on every machine, and run \`ray up\`."

if "$venv/bin/python" -c 'import pip' 2> /dev/null; then
  print_prefix='import os, sys; print(os.path.realpath(sys.base_prefix))'
  in_use=$("$venv/bin/python" -c "$print_prefix")
  [[ $# == 0 || $in_use == "$("$python" -c "$print_prefix")" ]] ||
    say "WARNING: $venv keeps using the Python in $in_use. To use \`$python\`, run \`bash $here/service.sh" \
      "stop-when-safe\` on this machine, delete $venv, and run \`ray up\`."
  exit 0
fi
# If the Python is still there and has the same version, the failure may pass, and a broker may be using the packages.
if [[ -e $venv/bin/ray && -x $venv/bin/python ]]; then
  version=$("$venv/bin/python" -c 'import sys; print(*sys.version_info[:2], sep=".")' 2> /dev/null) || true
  [[ $version && $version != "$wanted" ]] ||
    fail "\`$venv/bin/python -c 'import pip'\` fails. If that lasts, run \`bash $here/service.sh stop\` on this machine," \
      "delete $venv, and run \`ray up\`."
fi
[[ ! -e $venv ]] || say "rebuilding $venv, because its Python no longer works. Packages that you installed by hand are lost."
[[ ! -d $state ]] || touch "$state/has-new-python" # A node that still runs on the deleted files has to restart.
"$python" -m venv --clear "$venv"
