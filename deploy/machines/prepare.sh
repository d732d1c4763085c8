#!/bin/bash
# prepare.sh PYTHON OPTIONS_FILE: creates the virtual environment and ~/raftlog.env on a machine of `ray up`, and makes the
# user's shells use them.
set -euo pipefail
source "$(dirname "$(realpath "$0")")/common.sh"
python=$1 options=$2
progress=~/.raftlog-upload/.progress # The first start command in cluster.yaml reads this file.
echo begun > "$progress"
require_own_unit

# `ray up` has just copied the token from the operator's computer. If a colleague's token replaced that of the running
# node, no new process on this machine could connect to Ray.
token_in_use=$state/auth_token
if [[ -s $token_in_use ]] && pgrep --euid "$EUID" --exact raylet > /dev/null && ! cmp --silent "$token_in_use" ~/.ray/auth_token; then
  cp "$token_in_use" ~/.ray/auth_token
  fail "your computer's ~/.ray/auth_token differs from the running cluster's. Copy that file from this machine, and try" \
    "again. To change the cluster's token, stop Ray on all machines first."
fi

# A relative data_dir would lie beside the options file, in the folder that each `ray up` replaces.
if grep -qsE "^data_dir:\s*[\"']?[^\"'/~\$#[:space:]]" "$options"; then
  fail "data_dir in $(basename "$options") must begin with / or ~, because \`ray up\` replaces the folder of that file."
fi

bash "$here/venv.sh" "$python"
bash "$here/settings.sh" RAY_AUTH_MODE=token RAFTLOG_OPTIONS="$options"
# shellcheck disable=SC2016
grep -q raftlog-venv/bin "$settings" || printf '\n%s\n' 'export PATH=~/raftlog-venv/bin:"$PATH"' >> "$settings"

# Ray's launcher reads ~/.bashrc, whatever the login shell is. The line begins with a newline, because the file may lack one.
startup_files=(~/.bashrc)
[[ ${SHELL:-} != */zsh ]] || startup_files+=(~/.zshenv)
line='if [ -r ~/raftlog.env ]; then set -a; . ~/raftlog.env; set +a; fi'
for file in "${startup_files[@]}"; do
  grep -qsxF "$line" "$file" || printf '\n%s\n' "$line" >> "$file"
done

for name in $(sed -En 's/^\s*export\s+(\w+)=.*/\1/p' ~/.bashrc | grep -vx PATH | sort -u); do
  if grep -q "^export $name=" "$settings"; then
    say "WARNING: ~/.bashrc sets $name, but the value in $settings overrides it. Delete the line in ~/.bashrc."
  fi
done
echo prepared > "$progress"
