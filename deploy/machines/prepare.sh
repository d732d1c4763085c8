#!/bin/bash
# prepare.sh PYTHON OPTIONS_FILE: creates the virtual environment on a machine of `ray up`, and makes the user's shells use it.
set -euo pipefail
python=$1 options=$2
fail() { echo "$HOSTNAME: $*" >&2; exit 1; }
progress=~/.raftlog-upload/.progress # The first start command in cluster.yaml reads this file.
echo begun > "$progress"

# `ray up` has just copied the token from the operator's computer. If a colleague's token replaced that of the running
# node, no new process on this machine could connect to Ray.
token_in_use=~/.raftlog-service/auth_token
if [[ -s $token_in_use ]] && pgrep --euid "$EUID" --exact raylet > /dev/null && ! cmp --silent "$token_in_use" ~/.ray/auth_token; then
  cp "$token_in_use" ~/.ray/auth_token
  fail "your computer's ~/.ray/auth_token differs from the running cluster's. Copy that file from the head, and try again." \
    "To change the cluster's token, stop Ray on all machines first."
fi

if [[ ! -x ~/raftlog-venv/bin/pip ]]; then
  "$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' ||
    fail "\`$python\` must be Python 3.11 or newer. Install such a Python, and name it in the setup_commands."
  "$python" -m venv ~/raftlog-venv
fi

# shellcheck disable=SC2016
for line in 'export PATH=~/raftlog-venv/bin:$PATH' 'export RAY_AUTH_MODE=token' "export RAFTLOG_OPTIONS=$options"; do
  grep -qsxF "$line" ~/.bashrc || echo "$line" >> ~/.bashrc
done
echo prepared > "$progress"
