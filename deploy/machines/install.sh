#!/bin/bash
# install.sh REQUIREMENT...: runs `pip install` on a machine of `ray up`, if the requirements or raftlog's code have changed.
# Ray is stopped first, because a running broker would otherwise import modules of two releases. Brokers of two major
# versions cannot work together, so the head then shuts the whole cluster down. The script also installs the command
# /usr/local/bin/raftlog.
set -euo pipefail
source "$(dirname "$(realpath "$0")")/common.sh"
stamp=~/raftlog-venv/raftlog-installed
pip_install() { ~/raftlog-venv/bin/pip install --quiet --disable-pip-version-check "$@"; }

changes_major_version() {
  local installed new
  installed=$(cd / && ~/raftlog-venv/bin/python -c 'import importlib.metadata as m; print(m.version("raftlog"))' 2> /dev/null) ||
    return 1
  new=$(sed -En 's/^version = "([0-9]+)\..*/\1/p' "$here/../../pyproject.toml")
  [[ ${installed%%.*} != "$new" ]]
}

shut_down_cluster() {
  say "raftlog changes to another major version, so the whole cluster has to stop"
  ~/raftlog-venv/bin/python "$here/shut_down.py" ||
    fail "the cluster keeps running with its current release, because it cannot be shut down for the reason above." \
      "Stop your programs, or run \`raftlog shutdown --force\` on the head. Then run \`ray up\` again."
}

command=/usr/local/bin/raftlog
if [[ -e $command ]] && ! grep -qF raftlog.env "$command"; then
  say "WARNING: $command belongs to another installation, so cron and ssh commands do not run this cluster's raftlog."
elif ! cmp --silent "$here/raftlog-command.sh" "$command"; then
  as_root install -D "$here/raftlog-command.sh" "$command" 2> /dev/null ||
    say "WARNING: cannot install $command without sudo. In cron and ssh commands, use \`bash $here/raftlog-command.sh\`."
fi

bash "$here/venv.sh" # Ray skips the setup commands if no file has changed, but the machine's Python may have.
wanted=$(
  cd "$here/../.."
  echo "$@"
  find pyproject.toml raftlog -type f ! -name '*.pyc' -exec sha256sum {} + | LC_ALL=C sort | sha256sum
)
[[ $(cat "$stamp" 2> /dev/null) != "$wanted" ]] || exit 0

echo "$HOSTNAME: installing $*"
if [[ -e ~/raftlog-venv/bin/ray ]]; then
  pip_install --dry-run "$@" # If pip cannot get a package, the old release keeps running.
  next_head=()
  if [[ ${RAY_HEAD_IP:-} ]]; then
    next_head=("--address=$RAY_HEAD_IP")
  elif ~/raftlog-venv/bin/python "$here/listed.py" head-address &> /dev/null; then
    next_head=(--head)
  fi
  if changes_major_version; then
    [[ ${RAY_HEAD_IP:-} ]] || shut_down_cluster
    bash "$here/service.sh" stop-for-upgrade
  else
    bash "$here/service.sh" stop-when-safe "${next_head[@]}"
  fi
fi
rm -f "$stamp"
pip_install "$@"
sync -f ~/raftlog-venv # After a power cut, the stamp must not vouch for files that never reached the disk.
echo "$wanted" > "$stamp"
