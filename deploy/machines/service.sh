#!/bin/bash
# Installs or removes the systemd unit that keeps Ray running on this machine. docs/operate/machines.md is the manual.
#
# The script needs sudo without a password, or a recent `sudo -v`. Without that or without systemd, it starts Ray once and warns.
# The unit runs as your user, and takes its environment from ~/raftlog.env. The first start fills that file from your shell (see
# settings.sh). Run the script again to change the command, or after you have edited the file. Change the unit with
# `sudo systemctl edit raftlog`, for example to add RequiresMountsFor= for a disk that is mounted with nofail.
#
# `sudo journalctl -u raftlog` shows Ray's output. On an overloaded machine, Ray may need several attempts, because it gives its
# agents only 15 seconds. The unit replaces the head's RocksDB store when Ray's version or Python's minor version changes, or
# when the head keeps failing with it, and keeps the last working one in ~/.raftlog-service/ray-head.previous. Ray then restarts
# on all nodes, and raftlog recovers from its disks.
#
# /tmp/ray is exempt from systemd's cleanup, because a running node needs its files. Ray's old logs stay there too, and you may
# delete the folder while the unit is stopped.
set -euo pipefail
usage="Usage:
  service.sh start ray start OPTION...  Run this command now and after every failure, with the variables in ~/raftlog.env.
                                        A running node restarts only if its command or that file has changed.
  service.sh stop-when-safe             Wait until the other brokers can take over, and stop Ray until the next start or boot.
                                        If --head or --address=HEAD follows and names a new head, do not wait.
  service.sh stop-for-upgrade           Stop Ray at once, until the next start or boot.
  service.sh stop                       Stop Ray at once, and disable the unit."
source "$(dirname "$(realpath "$0")")/common.sh"

runs() { pgrep --euid "$EUID" "$@" | xargs -r ps -o stat= | grep -v Z > /dev/null; }
runs_script() { runs --full '^/bin/bash \.raftlog-service/run-ray\.sh$'; }

why_no_systemd() {
  if [[ ! -d /run/systemd/system ]]; then
    echo "this machine does not run systemd"
  elif ! as_root true 2> /dev/null; then
    echo "the user $(id -un) may not use sudo without a password"
  fi
}

load_settings() {
  set -a +eu
  # shellcheck source=/dev/null
  [[ ! -e $settings ]] || source "$settings"
  set +a -eu
}

# Ray's launcher describes the node to Ray's autoscaler in these variables.
print_autoscaler_variables() {
  declare -p RAY_enable_autoscaler_v2 RAY_CLOUD_INSTANCE_ID RAY_NODE_TYPE_NAME RAY_OVERRIDE_{RESOURCES,LABELS} 2> /dev/null || true
}

# Print the address of the head that the options of a `ray start` name, or "itself".
head_in() {
  if [[ " $* " == *" --head "* ]]; then
    echo itself
  elif [[ $* =~ --address[=\ ]([^:\ ]+) ]]; then
    getent ahostsv4 "${BASH_REMATCH[1]}" | awk 'NR == 1 {print $1}' || echo "${BASH_REMATCH[1]}"
  fi
}

# Succeed if these options of `ray start` move the node to another head, and thereby to another Ray cluster.
names_new_head() {
  local former
  [[ -e $state/command && $(head_in "$@") ]] || return 1
  mapfile -t former < "$state/command"
  [[ $(head_in "$@") != "$(head_in "${former[@]}")" ]]
}

# The arguments are the options with which Ray will start next, if they are known.
wait_until_safe() {
  local deadline=$((SECONDS + 300)) reason=
  # The brokers outlive a dead head, but only that head could confirm that they are in sync, so the wait would never end.
  if names_new_head "$@"; then
    say "this machine changes to another head, so its broker stops at once"
    return
  fi
  while runs --full '^ray::BrokerHost'; do
    [[ $reason ]] || say "waiting until all replicas are in sync, before this machine's broker stops"
    reason=$(timeout --foreground 60 python3 "$here/in_sync.py" 2>&1 | tail -n 1) && return
    reason=${reason:-the cluster does not respond}
    ((SECONDS < deadline)) ||
      fail "Ray was not stopped, because $reason. Follow the advice of \`raftlog health\`, and try again." \
        "To accept an outage instead, first run \`bash $here/service.sh stop\` on this machine."
    sleep 3
  done
}

stop_ray() {
  if [[ -e $unit && $(systemctl is-active raftlog) == activ* ]]; then
    as_root systemctl stop raftlog || fail "cannot stop Ray. Run \`sudo systemctl stop raftlog\`, and try again."
  elif runs_script; then
    pkill --euid "$EUID" --oldest --full '^/bin/bash \.raftlog-service/run-ray\.sh$'
    for _ in {1..90}; do
      runs_script || break
      sleep 1
    done
  fi
  # A node that was started with a plain `ray start` would run beside the new one, and keep the broker's folder locked.
  if runs --exact raylet || runs --exact gcs_server; then ray stop; fi
}

start_with_systemd() {
  if ! cmp --silent "$state/raftlog.service" "$unit"; then
    # Many distributions delete files in /tmp that have been unused for some weeks, but a running node needs them.
    echo "x ${RAY_TMPDIR:-/tmp}/ray" | as_root tee /etc/tmpfiles.d/raftlog.conf > /dev/null
    # Without this, systemd deletes the user's files in /dev/shm at each logout, and a broker that is killed afterwards has
    # to assume a power cut.
    as_root loginctl enable-linger "$(id -un)"
    as_root install --mode=644 "$state/raftlog.service" "$unit"
    as_root systemctl daemon-reload
  fi
  as_root systemctl enable --quiet --now raftlog
  sync -f "$unit"
}

# After an unattended upgrade of a library, Ubuntu's needrestart restarts the services that use it. Two machines could do so
# at the same time, and their partitions would then have no majority.
exempt_from_needrestart() {
  local file=/etc/needrestart/conf.d/raftlog.conf
  cmp --silent "$here/needrestart.conf" "$file" || as_root install -D --mode=644 "$here/needrestart.conf" "$file"
}

start_without_systemd() {
  runs_script && return
  ulimit -Sn "$(ulimit -Hn)"
  (cd && as_in_unit setsid --fork /bin/bash .raftlog-service/run-ray.sh &> "$state/output.log" < /dev/null)
}

start() {
  local obstacle changed=() file program since deadline
  [[ ${1:-} == ray && ${2:-} == start ]] || fail "expected a \`ray start\` command, got \`$*\`"
  for file in ray raftlog; do
    [[ -e $settings ]] || command -v $file > /dev/null ||
      fail "\`$file\` is not on the PATH. Activate the environment in which it is installed."
  done
  bash "$here/settings.sh"
  program=$(as_in_unit bash -c 'source "$0" > /dev/null; command -v raftlog > /dev/null && command -v ray' "$settings") ||
    fail "the PATH in $settings must include the folder with \`ray\` and \`raftlog\`. Add it there, and try again."
  [[ $(command -v ray || echo "$program") -ef $program ]] ||
    say "WARNING: the unit runs $program, and not this shell's \`ray\`. To change that, edit the PATH in $settings."
  load_settings
  obstacle=$(why_no_systemd)
  # A unit that was installed with a password for sudo keeps working when a later call has no such permission.
  [[ ! $obstacle ]] || ! systemctl is-enabled --quiet raftlog 2> /dev/null || obstacle=

  install --directory --mode=700 "$state" "$state/new" # The token and the settings are secrets.
  cp "$settings" "$state/new/settings"
  if [[ $* == *--autoscaling-config* ]]; then print_autoscaler_variables; fi > "$state/new/autoscaler"
  printf '%s\n' "$@" > "$state/new/command"
  cp "$here/run-ray.sh" "$state/new"
  if [[ ! $obstacle ]]; then sed "s/^User=.*/User=$(id -un)/" "$here/raftlog.service"; fi > "$state/new/raftlog.service"
  cat ~/.ray/auth_token > "$state/new/auth_token" 2> /dev/null || true
  for file in "$state"/new/*; do
    cmp --silent "$file" "$state/${file##*/}" || changed+=("${file##*/}")
  done
  [[ ! -e $state/has-new-python ]] || changed+=(Python)

  if ((${#changed[@]})) || ! runs_script; then
    if runs_script; then say "Ray has to restart, because of changes to: ${changed[*]}"; fi
    wait_until_safe "$@"
    stop_ray
    # If this machine becomes the head again, it must not revive the Ray cluster that it has left.
    if names_new_head "$@"; then rm -f "$state/ray-head/versions"; fi
    mv "$state"/new/* "$state"
    rm -f "$state/has-new-python"
    sync -f "$state"
  fi
  rm -r "$state/new"

  since=$(date +%s)
  if [[ $obstacle ]]; then
    start_without_systemd
    echo "Ray runs without systemd, because $obstacle. After a reboot, a power cut, a crash of Ray or a lost connection" \
      "to the head, Ray stays down on this machine until you start it again." > "$state/warning"
    say "WARNING: $(< "$state/warning")"
  else
    if ! runs_script || ! systemctl is-enabled --quiet raftlog; then
      start_with_systemd || fail "cannot start the unit. Run \`sudo systemctl enable --now raftlog\`."
    fi
    exempt_from_needrestart ||
      say "WARNING: package upgrades may restart Ray. Run \`sudo -v\`, and then this script again."
    rm -f "$state/warning"
  fi

  deadline=$((SECONDS + 180))
  until runs --exact raylet; do
    sleep 1
    if ((SECONDS > deadline)) || has_given_up "$obstacle"; then
      if [[ $obstacle ]]; then cat "$state/output.log"; else as_root journalctl -t raftlog --since "@$since" -o cat; fi | tail -n 25
      fail "Ray has not started. Its last output is above."
    fi
  done
  say "Ray is running"
}

# With systemd, the fourth attempt may still succeed, because the head then discards a damaged store.
has_given_up() {
  if [[ $1 ]]; then
    if runs_script; then return 1; fi
  else
    restarts=$(systemctl show --value --property=NRestarts raftlog)
    ((restarts >= ${first_restarts:=$restarts} + 4))
  fi
}

command -v pgrep > /dev/null || fail "pgrep is missing. Install the package procps."
case ${1:-} in
  start) require_own_unit; start "${@:2}" ;;
  stop-when-safe) require_own_unit; load_settings; wait_until_safe "${@:2}"; stop_ray ;;
  stop-for-upgrade) require_own_unit; load_settings; stop_ray ;;
  stop)
    load_settings
    if systemctl is-enabled --quiet raftlog 2> /dev/null; then
      as_root systemctl disable --quiet raftlog || fail "cannot disable the unit. Run \`sudo systemctl disable --now raftlog\`."
    fi
    stop_ray
    say "Ray is stopped, and does not start at boot"
    ;;
  *) echo "$usage" >&2; exit 2 ;;
esac
