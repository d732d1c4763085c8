#!/bin/bash
# install.sh REQUIREMENT...: runs `pip install` on a machine of `ray up`, if the requirements or raftlog's code have changed.
# Ray is stopped first, because a running broker would otherwise import modules of two releases.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
stamp=~/raftlog-venv/raftlog-installed
pip_install() { ~/raftlog-venv/bin/pip install --quiet --disable-pip-version-check "$@"; }

wanted=$(
  cd "$here/../.."
  echo "$@"
  find pyproject.toml raftlog -type f ! -name '*.pyc' -exec sha256sum {} + | LC_ALL=C sort | sha256sum
)
[[ $(cat "$stamp" 2> /dev/null) != "$wanted" ]] || exit 0

echo "$HOSTNAME: installing $*"
if [[ -e ~/raftlog-venv/bin/ray ]]; then
  pip_install --dry-run "$@" # If pip cannot get a package, the old release keeps running.
  bash "$here/service.sh" stop-when-safe
fi
rm -f "$stamp"
pip_install "$@"
sync -f ~/raftlog-venv # After a power cut, the stamp must not vouch for files that never reached the disk.
echo "$wanted" > "$stamp"
