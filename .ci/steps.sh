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

# Prints the time of each job. Exits if any has failed, after repeating the end of its output and its panics.
conclude() {
  local job
  for job in "${failed[@]}"; do
    step "the last lines of $job"
    tail --lines=40 "$scratch/$job"
    # Cargo goes on to other test programs, so a failed Rust test is rarely among the last lines.
    grep --text --after-context=6 --max-count=4 "^thread .* panicked at" "$scratch/$job" | cut --characters=-400 || true
  done
  step "the time of each job, in seconds"
  print_times
  [ ${#failed[@]} -eq 0 ] || { echo "FAILED after $SECONDS s: ${failed[*]}" >&2 && exit 1; }
  echo "all checks passed in $SECONDS s"
}
