#!/bin/bash
# settings.sh [NAME=VALUE...]: sets variables in ~/raftlog.env, which is the whole environment of Ray on this machine.
#
# The first call fills the file with the variables of this shell that Ray or raftlog may need.
# Later calls take nothing from the shell, so that a different login restarts no broker.
set -euo pipefail
source "$(dirname "$(realpath "$0")")/common.sh"
header="# The environment of Ray and raftlog on this machine."

is_needed() {
  case $1 in
    # Ray's launcher sets these for one command. service.sh passes them on if Ray's autoscaler needs them.
    RAY_HEAD_IP | RAY_enable_autoscaler_v2 | RAY_CLOUD_INSTANCE_ID | RAY_NODE_TYPE_NAME | RAY_OVERRIDE_*) return 1 ;;
    RAY_* | RAFTLOG_* | AWS_* | AZURE_* | GOOGLE_* | *_proxy | *_PROXY | SSL_CERT_* | *_CA_BUNDLE | PIP_* | UV_*) ;;
    CUDA_* | LD_LIBRARY_PATH | PYTHONPATH | TMPDIR | XDG_*_HOME) ;;
    *) return 1 ;;
  esac
}

print_first_settings() {
  local -A found=([RAY_DEFAULT_PYTHON_VERSION_MATCH_LEVEL]=minor) # By default, Ray rejects another patch release of Python.
  local name folder folders path=
  for name in $(compgen -e); do
    if is_needed "$name"; then found[$name]=${!name}; fi
  done
  IFS=: read -ra folders <<< "$PATH"
  for folder in "${folders[@]}"; do
    [[ $folder != /* || :$path$system_path:/usr/local/games:/usr/games: == *:"$folder":* ]] || path+=$folder:
  done
  echo "$header"
  echo "# The unit reads this file as a shell script whenever it starts Ray. \`ray up\` or \`service.sh start\` applies an edit."
  [[ ! $path ]] || echo "export PATH=${path@Q}\"\$PATH\""
  for name in $(printf '%s\n' "${!found[@]}" | LC_ALL=C sort); do echo "export $name=${found[$name]@Q}"; done
}

# Replace the file with the standard input. A power cut must not leave half a file, and the file may contain secrets.
save() {
  local target
  target=$(realpath "$settings")
  (umask 077 && cat > "$target.new")
  sync "$target.new" && mv "$target.new" "$target"
}

value_of() { as_in_unit bash -c 'set -a; source "$0" > /dev/null; printenv "$1"' "$settings" "$1" || true; }

for pair; do
  [[ $pair =~ ^[A-Za-z_][A-Za-z0-9_]*= ]] || fail "each argument of settings.sh must have the form NAME=VALUE"
done
touch "$settings" && chmod 600 "$settings"
bash -n "$settings" || fail "$settings is not a valid shell script. Correct it, and try again."
if ! grep -qxF "$header" "$settings"; then
  # Lines that the user has written in advance come last, and therefore win.
  first=$(print_first_settings)
  { echo "$first"; cat "$settings"; } | save
  say "Ray takes its environment only from $settings"
fi
for pair; do
  name=${pair%%=*} value=${pair#*=}
  [[ $(value_of "$name") != "$value" ]] || continue
  { grep -vx "export $name='[^']*'" "$settings"; echo "export $name=${value@Q}"; } | save
done

# Without arguments, the caller is about to start Ray, and may expect it to inherit this shell's variables.
if (($# == 0)); then
  for name in $(compgen -e); do
    if is_needed "$name" && [[ $name != RAY_USAGE_STATS_ENABLED && $(value_of "$name") != "${!name}" ]]; then
      say "WARNING: Ray does not get this shell's value of $name. If Ray needs that value, put it into $settings."
    fi
  done
fi
