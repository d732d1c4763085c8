#!/bin/bash
# `ray up` installs this script as /usr/local/bin/raftlog, for cron, ssh commands and shells that do not read ~/raftlog.env.
if [[ ! -r ~/raftlog.env || ! -x ~/raftlog-venv/bin/raftlog ]]; then
  echo "raftlog is not installed for the user $(id -un). Log in as the ssh_user of cluster.yaml, or run \`ray up\`." >&2
  exit 1
fi
of_caller=$(export -n PATH && export -p)
set -a
# shellcheck source=/dev/null
source ~/raftlog.env
set +a
eval "$of_caller" # The caller's own variables win.
exec ~/raftlog-venv/bin/raftlog "$@"
