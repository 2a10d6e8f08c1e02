# shellcheck shell=bash
# Background jobs for the test scripts. Jobs that are still running are stopped when the script exits.

scratch=$(mktemp -d)
# A job writes its output to $logs/NAME.log.
logs=$scratch
declare -A job_pids
# Jobs get ten seconds to remove their hosts and files. Process 1 of a namespace ignores SIGTERM, so SIGKILL follows.
stop_jobs() {
  local name pid tenths
  trap '' INT TERM HUP
  for name in "${!job_pids[@]}"; do
    if kill -- "-${job_pids[$name]}" 2> /dev/null; then echo "stopping $name" >&2; fi
  done
  for ((tenths = 0; tenths < 100; tenths++)); do
    [ -n "$(jobs -r)" ] || break
    sleep 0.1
  done
  for pid in "${job_pids[@]}"; do kill -KILL -- "-$pid" 2> /dev/null || true; done
  rm -rf "$scratch"
}
trap stop_jobs EXIT
trap 'exit 130' INT
trap 'exit 143' TERM HUP

# usage: start NAME NICENESS COMMAND... When the job ends, $logs/NAME.time has its wall, user and system time in seconds.
start() {
  # The job's shell outlasts a SIGTERM until the command has ended. Where the kernel schedules by session, the session's nice
  # value is the one that counts.
  # shellcheck disable=SC2016 # The job's shell expands these.
  local script='
    trap : TERM
    [ "$(nice)" = 0 ] || { nice > /proc/self/autogroup; } 2>/dev/null
    TIMEFORMAT="%0R %0U %0S"
    { time "$@" 2>&1; } 2> "$0"'
  : > "$logs/$1.log"
  # Bash makes background commands ignore SIGINT, as nohup does with SIGHUP. Some tests send these signals.
  setsid env --default-signal=HUP,INT,QUIT nice -n "$2" bash -c "$script" "$logs/$1.time" "${@:3}" >> "$logs/$1.log" 2>&1 &
  job_pids[$1]=$!
}

# usage: finish NAME. Prints the output of a job until it exits, and returns its status.
finish() {
  # In the background, since Bash handles a signal only after a command in the foreground has ended.
  tail --lines=+1 --follow --sleep-interval=0.1 --pid="${job_pids[$1]}" "$logs/$1.log" &
  wait $!
  local status=0
  wait "${job_pids[$1]}" || status=$?
  # Ends what the job has left behind. Afterwards, its process ID is free for others.
  kill -KILL -- "-${job_pids[$1]}" 2> /dev/null || true
  unset "job_pids[$1]"
  return "$status"
}
