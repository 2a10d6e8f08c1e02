# shellcheck shell=bash
# Background jobs for the test scripts. Jobs that are still running are stopped when the script exits.

scratch=$(mktemp -d)
declare -A job_pids
# The names of all jobs so far, and the second at which each started.
job_names=()
declare -A job_starts
stop_jobs() {
  local pid
  for pid in $(jobs -p); do kill -- "-$pid" 2>/dev/null || kill "$pid" 2>/dev/null || true; done
  rm -rf "$scratch"
}
trap stop_jobs EXIT

# usage: start NAME NICENESS COMMAND... The command may be an exported function.
start() {
  # Where the kernel schedules by session, the session's nice value is the one that counts.
  local script="[ $2 = 0 ] || { nice > /proc/self/autogroup; } 2>/dev/null || true; TIMEFORMAT='$1 took %0R s, and %0U + %0S s of processor time'; time \"\$@\""
  # Bash makes background commands ignore SIGINT, as nohup does with SIGHUP. Some tests send these signals.
  setsid env --default-signal=HUP,INT,QUIT nice -n "$2" bash -euo pipefail -c "$script" "$1" "${@:3}" > "$scratch/$1" 2>&1 &
  job_pids[$1]=$!
  job_names+=("$1")
  job_starts[$1]=$SECONDS
}

# usage: finish NAME... Prints the output of each job until it exits, and fails if any of them failed.
finish() {
  local name failed=()
  for name in "$@"; do
    printf '\n--- %s\n' "$name"
    touch "$scratch/$name"
    tail --lines=+1 --follow --sleep-interval=0.1 --pid="${job_pids[$name]}" "$scratch/$name"
    wait "${job_pids[$name]}" || failed+=("$name")
  done
  [ ${#failed[@]} -gt 0 ] || return 0
  # The output of a later job must not push the cause out of sight.
  for name in "${failed[@]}"; do [ "$name" = "${*: -1}" ] || tail --lines=30 "$scratch/$name"; done
  echo "FAILED: ${failed[*]}" >&2
  return 1
}

# Prints a table of the jobs that have ended, in seconds.
print_times() {
  local name took user system
  printf '%-16s %8s %8s %10s\n' job start duration processor
  for name in "${job_names[@]}"; do
    read -r _ _ took _ _ user _ system _ < <(grep --text "^$name took " "$scratch/$name" | tail --lines=1) || continue
    printf '%-16s %8d %8d %10d\n' "$name" "${job_starts[$name]}" "$took" $((user + system))
  done
}
