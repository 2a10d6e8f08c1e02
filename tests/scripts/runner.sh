# shellcheck shell=bash
# How tests/run runs suites. Source this in the repository's root, after table.sh.
# shellcheck disable=SC2154 # table.sh sets `suites` and `table`.

. tests/scripts/jobs.sh
# Build scripts and the suites' own Cargo commands all see the same absolute path.
HAYSTACK_TARGET=$(realpath -m "${CARGO_TARGET_DIR:-target}")
export HAYSTACK_TARGET PATH=$PATH:/usr/sbin

# The tier that is running, if any.
tier=''
# The suites to run with those that they need, in the table's order.
plan=()
# `passed`, `FAILED`, `not run`, or for a skipped suite `passed earlier` or `passed on other sources`.
declare -A results
# In a tier, a hash of the sources, which $logs/SUITE.passed records.
sources=''

# Prints the build whose daemons a suite tests, unless HAYSTACK_BINARIES replaces it.
build_of() {
  [ -z "${HAYSTACK_BINARIES:-}" ] || return 0
  if [[ $tier == release && -n ${table[$1.programs]:-} ]]; then echo package; else field "$1" programs; fi
}

prerequisites() { echo "$(build_of "$1") $(field "$1" after)"; }

# usage: make_plan SUITE...
make_plan() {
  local suite at needed=" $* "
  plan=()
  # A prerequisite precedes its users in the table, so one backward pass finds all.
  for ((at = ${#suites[@]} - 1; at >= 0; at--)); do
    suite=${suites[at]}
    [[ $needed == *" $suite "* ]] || continue
    needed+="$(prerequisites "$suite") "
    plan=("$suite" "${plan[@]}")
  done
}

# Fails before anything is built, instead of many minutes later.
check_privileges() {
  local suite lacking=()
  for suite in "$@"; do
    [[ $(field "$suite" privileges) != root || $EUID -eq 0 ]] || lacking+=("$suite")
  done
  [ ${#lacking[@]} -eq 0 ] || refuse "these suites need root: ${lacking[*]}. Run this as root, or choose others from \`tests/run --list\`."
}

# Runs outside the suite's job, which has no terminal at which sudo could ask for a password.
install_packages() {
  local packages
  read -r -d '' -a packages <<< "$(field "$1" packages)" || true
  command -v cc > /dev/null || packages+=(gcc libc6-dev)
  .ci/debian-packages "${packages[@]}"
}

# Prints a directory with Debian's Redis programs and no others. The suites find it first, since other releases, and Valkey,
# install programs with the same names.
link_redis() {
  local directory=$HAYSTACK_TARGET/debian-redis program
  mkdir -p "$directory"
  for program in redis-{benchmark,cli,server}; do
    [ -L "$directory/$program" ] || ln -sf "/usr/bin/$program" "$directory"
  done
  echo "$directory"
}

# usage: make_command SUITE [ARGUMENT...]. Sets the array `command`.
make_command() {
  local build
  build=$(build_of "$1")
  command=(env "PATH=$(link_redis):$PATH" ${build:+"HAYSTACK_BINARIES=$HAYSTACK_TARGET/$(field "$build" directory)"})
  command+=(bash -euo pipefail -c "$(field "$1" command)" "$@")
}

# usage: run_one SUITE [ARGUMENT...]. The suite replaces this shell, so it has the terminal, and its exit status is ours.
run_one() {
  local suite command
  # A suite can describe itself without daemons or privileges.
  [[ " ${*:2} " =~ \ (-h|--help|--list)\  ]] || make_plan "$1"
  check_privileges "${plan[@]}"
  for suite in "${plan[@]}"; do
    [ "$suite" != "$1" ] || break
    echo "tests/run: $1 needs the build \`$suite\`" >&2
    install_packages "$suite"
    make_command "$suite"
    "${command[@]}" || { echo "tests/run: the build \`$suite\` has failed" >&2 && exit 1; }
  done
  install_packages "$1"
  make_command "$@"
  rm -r "$scratch"
  exec "${command[@]}"
}

# Sets the result of a suite that need not run again, or fails. When the sources have changed, the builds are repeated, and
# so are the tests of the package, which must not ship untested.
has_passed() {
  [[ -n $tier && -s $logs/$1.passed ]] || return 1
  if [ "$(cat "$logs/$1.passed")" = "$sources" ]; then
    results[$1]='passed earlier'
  elif [[ -z $(field "$1" directory) && $(build_of "$1") != package ]]; then
    results[$1]='passed on other sources'
  else
    return 1
  fi
}

# usage: launch SUITE. Starts its job, or sets its result and fails.
launch() {
  local prerequisite command niceness=0
  ! has_passed "$1" || return 1
  rm -f "$logs/$1".{log,time,passed}
  results[$1]='not run'
  for prerequisite in $(prerequisites "$1"); do
    [[ ${results[$prerequisite]} == passed* ]] || return 1
  done
  results[$1]=FAILED
  install_packages "$1" || return 1
  make_command "$1"
  [ -z "$(field "$1" background)" ] || niceness=19
  # The job records its own success, since an interruption may come before its result is collected. A suite that is stopped
  # has not passed, whatever its status.
  # shellcheck disable=SC2016 # The job's shell expands these.
  start "$1" "$niceness" bash -c 'trap "exit 143" TERM; "${@:2}" && echo "$1" > "$0"' "$logs/$1.passed" "$sources" "${command[@]}"
}

collect() {
  printf '\n=== %s (at %d s)\n' "$1" "$SECONDS"
  if finish "$1"; then results[$1]=passed; fi
}

# Runs the plan. A failure does not stop it, so that one run reports all failures.
run_plan() {
  local suite other waiting=()
  results=()
  for suite in "${plan[@]}"; do
    # Even at the lowest priority, other suites would compete for the disk, the caches and Cargo's locks.
    if [ -n "$(field "$suite" alone)" ]; then
      for other in "${waiting[@]}"; do collect "$other"; done
      waiting=()
    fi
    launch "$suite" || continue
    if [ -n "$(field "$suite" background)" ]; then waiting+=("$suite"); else collect "$suite"; fi
  done
  for suite in "${waiting[@]}"; do collect "$suite"; done
  report
}

# Repeats the end of a failed suite's output, which later suites have pushed out of sight.
print_failure() {
  printf '\n=== the last lines of %s\n' "$1"
  [ -e "$logs/$1.log" ] || { echo "its packages could not be installed" && return; }
  tail --lines=40 "$logs/$1.log"
  # Cargo goes on to other test programs, so a failed Rust test is rarely among the last lines.
  grep --text --after-context=6 --max-count=4 "^thread .* panicked at" "$logs/$1.log" | cut --characters=-400 || true
}

# A cost above the budget is only marked, since a slow host must not fail a run.
print_costs() {
  local suite wall user system budget remark total=0 budgets=0 row='%-15s %6s %9s %6s  %s\n'
  printf '\n=== the cost of each suite, in seconds\n'
  # shellcheck disable=SC2059 # The format is a constant.
  printf "$row" SUITE WALL PROCESSOR BUDGET RESULT
  for suite in "${plan[@]}"; do
    read -r wall user system < <(cat "$logs/$suite.time" 2> /dev/null) || true
    budget=$(field "$suite" budget)
    remark=''
    [ $((user + system)) -le "$budget" ] || remark=', over budget'
    # shellcheck disable=SC2059
    printf "$row" "$suite" "${wall:-0}" $((user + system)) "$budget" "${results[$suite]}$remark"
    total=$((total + user + system))
    budgets=$((budgets + budget))
  done
  # shellcheck disable=SC2059
  printf "$row" total '' "$total" "$budgets" ''
}

report() {
  local suite failed=() stale=()
  for suite in "${plan[@]}"; do
    case ${results[$suite]} in
      FAILED) failed+=("$suite") && print_failure "$suite" ;;
      *'other sources') stale+=("$suite") ;;
    esac
  done
  print_costs
  if [ ${#failed[@]} -gt 0 ]; then
    [ -z "$tier" ] || echo "The logs are in $logs. No later tier has run. Add --continue to run what has not passed." >&2
    echo "FAILED after $SECONDS s: ${failed[*]}" >&2
    exit 1
  fi
  echo "${tier:+$tier: }all suites have passed after $SECONDS s${stale[*]:+, but these on earlier sources: ${stale[*]}}"
}

# usage: run_several SUITE...
run_several() {
  make_plan "$@"
  check_privileges "${plan[@]}"
  run_plan
}

# Sets the plan of the running tier.
plan_tier() {
  local suite members=()
  for suite in "${suites[@]}"; do
    [[ " $(field "$suite" tiers) " != *" $tier "* ]] || members+=("$suite")
  done
  make_plan "${members[@]}"
}

# Prints a hash of the files that Git tracks or would add.
hash_sources() {
  local ours
  .ci/debian-packages git
  ours=$(realpath --relative-base=. "$HAYSTACK_TARGET")
  git ls-files -z --cached --others --exclude-standard --exclude="/$ours" > "$scratch/files" ||
    refuse "Git cannot list the sources, so a later --continue could not tell whether they have changed"
  # A file that is deleted but still tracked has no hash.
  { sort -z "$scratch/files" | xargs -0 sha256sum 2> /dev/null || true; } | sha256sum
}

# usage: run_tiers CONTINUES TIER...
run_tiers() {
  local lock variable
  # A tier tests this tree, at the sizes that the table gives.
  for variable in HAYSTACK_BINARIES HAYSTACK_TEST_SCALE; do
    [ -z "${!variable:-}" ] || echo "tests/run: a tier ignores $variable" >&2
    unset "$variable"
  done
  export CARGO_TERM_COLOR=never CARGO_TERM_PROGRESS_WHEN=never
  for tier in "${@:2}"; do
    plan_tier
    check_privileges "${plan[@]}"
  done
  mkdir -p "$HAYSTACK_TARGET/suites"
  exec {lock}< "$HAYSTACK_TARGET/suites"
  flock --nonblock "$lock" || refuse "another tier is running in $HAYSTACK_TARGET. Wait for it, or stop it."
  # All at once, so that continuing this run never counts a result of the run before it.
  $1 || for tier in "${@:2}"; do rm -rf "$HAYSTACK_TARGET/suites/$tier"; done
  sources=$(hash_sources)
  trap 'echo "Interrupted. Add --continue to run what has not passed." >&2 && exit 130' INT TERM HUP
  for tier in "${@:2}"; do
    logs=$HAYSTACK_TARGET/suites/$tier
    mkdir -p "$logs"
    plan_tier
    # Without the lock, which a process that a suite leaves behind would otherwise hold.
    run_plan {lock}<&-
  done
}
