#!/bin/bash
# The command of raftlog.service. It runs `ray start --block` once, and exits when the node has ended.
# service.sh copies this script to ~/.raftlog-service, together with the node's `ray start` command.
state=~/.raftlog-service
cp ~/raftlog.env "$state/settings" || exit # service.sh compares this copy with the file, to notice an edit.
set -a
# shellcheck source=/dev/null
source ~/raftlog.env
# shellcheck source=/dev/null
[[ ! -s $state/autoscaler ]] || source "$state/autoscaler"
set +a -u
mapfile -t ray_start < "$state/command"

# By default, a worker exits after one minute without the head. With seven days, its broker keeps serving.
export RAY_gcs_rpc_server_reconnect_timeout_s=${RAY_gcs_rpc_server_reconnect_timeout_s:-604800}
# A unit cannot ask whether Ray may send usage reports.
export RAY_USAGE_STATS_ENABLED=${RAY_USAGE_STATS_ENABLED:-0}

is_head() { grep -qx -- --head "$state/command"; }
recent_failures() { find "$state/ray-head" -name "failure-$1-*" -mmin -30 | wc -l; }

# Keep the head's state in RocksDB, so that the workers can continue with a restarted head. The store holds no records.
# With an empty store, the head begins a new Ray cluster, the workers restart, and raftlog recovers from its own disks.
use_rocksdb() {
  local store=$state/ray-head versions stored= reason=
  versions="$(ray --version) on $(python3 --version)" || exit
  # A file that exists but cannot be read says nothing about the store, so fail and let systemd try again.
  [[ ! -e $store/versions ]] || stored=$(cat "$store/versions") || exit
  # The versions end with Python's patch number, on which the store does not depend.
  if [[ ${stored%.*} != "${versions%.*}" ]]; then
    reason="there is none for $versions"
  # A head that gets as far as its raylet has opened the store, and has probably failed for another reason. Such failures
  # get more attempts, because an empty store interrupts all brokers.
  elif (($(recent_failures before-raylet) >= 3 || $(recent_failures after-raylet) >= 10)); then
    reason="the head keeps failing, so its store may be damaged"
  fi
  if [[ $reason ]]; then
    echo "Ray's head starts with an empty store, because $reason."
    # The head may have failed for a passing reason, so keep the last store with which it has worked.
    if [[ -d $store && ! -e $store/unused ]]; then
      rm -rf "$store.previous" && mv "$store" "$store.previous" || exit
      echo "The old store is now $store.previous."
    fi
    rm -rf "$store" && mkdir -p "$store/rocksdb" && touch "$store/unused" || exit
    echo "$versions" > "$store/versions" && sync -f "$store" || exit
  fi
  find "$store" -name 'failure-*' -mmin +30 -delete
  export RAY_gcs_storage=rocksdb RAY_gcs_storage_path=$store/rocksdb
  failure_note=$store/failure
}

# `ray start --block` keeps waiting if one of its processes exits with 0, as the raylet does after `ray stop` or a drain.
# It can also wait for over an hour for a gcs_server that has crashed or hangs. systemd would consider such a node healthy.
end_ray_after() {
  until pgrep --parent "$ray" --exact "$1" > /dev/null || ((SECONDS > 300)); do sleep 1; done
  ((SECONDS > 300)) || [[ $1 != raylet ]] || echo after-raylet > "$state/phase"
  while pgrep --parent "$ray" --exact "$1" | xargs -r ps -o stat= | grep -qv Z; do sleep 2; done
  sleep 3 # Ray gets time to report the cause.
  echo "Ray's $1 is not running. The logs are in ${RAY_TMPDIR:-/tmp}/ray/session_latest/logs."
  kill -KILL "$ray"
}

# The raylet aborts unless Ray's agents have started within 15 seconds, and no setting raises that limit. Such a failure
# says nothing about the head's store, so it must not lead to an empty one.
were_agents_too_slow() {
  find "${RAY_TMPDIR:-/tmp}/ray/session_latest/logs/" -name 'raylet*.out' -newer "$state/phase" -exec tail -n 100 {} + 2> /dev/null |
    grep -q 'Timed out waiting for file'
}

failure_note=
echo before-raylet > "$state/phase"
if is_head && [[ -z ${RAY_REDIS_ADDRESS:-}${RAY_gcs_storage:-} ]]; then use_rocksdb; fi

ray start --block "${ray_start[@]:2}" &
ray=$!
trap 'kill "$ray"; wait "$ray"; exit 0' TERM
trap 'jobs -p | xargs -r kill 2> /dev/null' EXIT
end_ray_after raylet &
if is_head; then
  end_ray_after gcs_server &
  # As ExecStartPost, this command would delay the restart of a failed head for as long as it waits for that head.
  { until raftlog autostart; do sleep 10; done; rm -f "$state/ray-head/unused"; } &
fi
wait "$ray"
if were_agents_too_slow; then
  echo "Ray's agents did not start within 15 seconds. If that keeps happening, reduce the load on this machine."
elif [[ $failure_note ]]; then
  touch "$failure_note-$(< "$state/phase")-$(date +%s)"
fi
exit 1
