# shellcheck shell=bash
# Names and functions that the scripts in this folder share.
here=$(dirname "$(realpath "$0")")
state=~/.raftlog-service
settings=~/raftlog.env
unit=/etc/systemd/system/raftlog.service
system_path=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin

say() { echo "$HOSTNAME: $*" >&2; }
fail() { say "$@"; exit 1; }
as_root() { if ((EUID == 0)); then "$@"; else sudo --non-interactive "$@"; fi; }

# Run a command with only the variables that systemd gives to a unit.
as_in_unit() { env -i HOME="$HOME" USER="$(id -un)" LOGNAME="$(id -un)" PATH="$system_path" LANG=C.UTF-8 "$@"; }

# A machine has one unit, but the data and the settings are in one user's home. With another login, the scripts would not see
# the running broker, would stop it, and would start Ray without its data.
require_own_unit() {
  local owner
  owner=$(sed -n 's/^User=//p' "$unit" 2> /dev/null) || return 0
  [[ $owner == "$(id -un)" ]] ||
    fail "raftlog's unit belongs to the user $owner, but you are logged in as $(id -un). Log in as $owner, which for" \
      "\`ray up\` is ssh_user. To change the user instead, stop the cluster, move its data and ~/raftlog.env to the new" \
      "user, and delete $unit on every machine."
}
