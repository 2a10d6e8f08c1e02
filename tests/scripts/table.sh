# shellcheck shell=bash
# Reads and checks tests/suites.toml. Source this in the repository's root.

# The names of the suites in the table's order, and their fields as `table[NAME.FIELD]`.
suites=()
declare -A table

# usage: field SUITE FIELD. Prints nothing if the suite lacks the field.
field() { printf '%s' "${table[$1.$2]:-}"; }

bad_table() {
  echo "tests/suites.toml$*" >&2
  exit 2
}

# Accepts the part of TOML that the table uses, so that running tests needs no other language.
read_table() {
  local line suite='' long='' number=0 end='[[:space:]]*(#.*)?$'
  local key='^(about|tiers|part_of|budget|privileges|packages|programs|after|directory|background|alone|command) *= *'
  while IFS= read -r line || [ -n "$line" ]; do
    number=$((number + 1))
    line=${line%$'\r'}
    [ "$number" -gt 1 ] || line=${line#$'\xef\xbb\xbf'}
    if [ -n "$long" ]; then
      if [[ $line =~ ^\'\'\'$end ]]; then long=''; else table[$long]+=$line$'\n'; fi
    elif [[ $line =~ ^\[([a-z0-9-]+)\]$end ]]; then
      suite=${BASH_REMATCH[1]}
      [[ " ${suites[*]} " != *" $suite "* ]] || bad_table ":$number: there already is a suite $suite"
      suites+=("$suite")
    elif [[ $line =~ $key\'\'\'[[:space:]]*$ ]]; then
      long=$suite.${BASH_REMATCH[1]}
    elif [[ $line =~ $key(\'([^\']*)\'|\"([^\"\\]*)\"|([0-9]+|true)|false)$end ]]; then
      table[$suite.${BASH_REMATCH[1]}]=${BASH_REMATCH[3]}${BASH_REMATCH[4]}${BASH_REMATCH[5]}
    elif [[ ! $line =~ ^$end ]]; then
      bad_table ":$number: cannot read \`$line\`. Write [SUITE], or one of the fields at the top of the file, without" \
        "indentation, and with a string without escapes, a number or a boolean."
    fi
  done < tests/suites.toml
  [ -z "$long" ] || bad_table ": $long lacks a line with the closing '''"
}

check_table() {
  local suite build builds=' ' needed
  for suite in "${suites[@]}"; do
    [ -n "${table[$suite.command]:-}" ] || bad_table ": [$suite] needs a command"
    [[ ${table[$suite.budget]:-} =~ ^[0-9]+$ ]] || bad_table ": [$suite] needs a budget, in seconds"
    [[ ${table[$suite.privileges]:-root} =~ ^(root|namespaces)$ ]] || bad_table ": [$suite]: privileges must be root or namespaces"
    [[ "${table[${table[$suite.part_of]:-$suite}.tiers]:-} " =~ ^((gate|full|release)\ )+$ ]] ||
      bad_table ": [$suite] needs tiers, such as \"gate\" or \"full release\", or must be part_of a suite that has them"
    [[ -z ${table[$suite.alone]:-} || -z ${table[$suite.background]:-} ]] ||
      bad_table ": [$suite] cannot run both alone and in the background"
    needed="${table[$suite.programs]:-} ${table[$suite.after]:-}"
    [[ -z ${table[$suite.programs]:-} || ${table[$suite.tiers]:-} != *release* ]] || needed+=' package'
    # The runner starts suites in the table's order, and does not wait for those in the background.
    for build in $needed; do
      [[ $builds == *" $build "* ]] ||
        bad_table ": [$suite] needs $build, which must be a suite above it that has a directory and is not in the background"
    done
    [[ -z ${table[$suite.directory]:-} || -n ${table[$suite.background]:-} ]] || builds+="$suite "
  done
}

read_table
check_table
