# shellcheck shell=bash
# The steps of .ci/run and .ci/release. Source this in the repository's root.

. tests/jobs.sh
step() { printf '\n=== %s (at %d s)\n' "$*" "$SECONDS"; }

# usage: await NAME... Waits for jobs. A failure fails the run at its end, so that one run reports all of them.
failed=()
await() {
  local job
  for job in "$@"; do finish "$job" || failed+=("$job"); done
}
# usage: run NAME COMMAND... Runs a job at normal priority, and waits for it.
run() {
  start "$1" 0 "${@:2}"
  await "$1"
}

# Exits if any job has failed, after repeating the end of its output.
conclude() {
  local job
  for job in "${failed[@]}"; do
    step "the last lines of $job"
    tail --lines=40 "$scratch/$job"
  done
  [ ${#failed[@]} -eq 0 ] || { echo "FAILED after $SECONDS s: ${failed[*]}" >&2 && exit 1; }
  echo "all checks passed in $SECONDS s"
}
