# shellcheck shell=bash
# Reads tests/suites.toml. Source this in the repository's root.

# The names of the suites in the table's order, and their fields as `table[NAME.FIELD]`.
suites=()
declare -A table

# Accepts the part of TOML that the table uses, so that running tests needs no other language.
read_table() {
  local line suite='' long='' number=0
  while IFS= read -r line; do
    number=$((number + 1))
    if [ -n "$long" ]; then
      if [ "$line" = "'''" ]; then long=''; else table[$long]+=$line$'\n'; fi
    elif [[ $line =~ ^\[([a-z0-9-]+)\]$ ]]; then
      suite=${BASH_REMATCH[1]}
      suites+=("$suite")
    elif [[ $line =~ ^([a-z_]+)\ =\ \'\'\'$ ]]; then
      long=$suite.${BASH_REMATCH[1]}
    elif [[ $line =~ ^([a-z_]+)\ =\ (\'([^\']*)\'|\"([^\"\\]*)\"|([0-9]+|true))$ ]]; then
      table[$suite.${BASH_REMATCH[1]}]=${BASH_REMATCH[3]}${BASH_REMATCH[4]}${BASH_REMATCH[5]}
    elif [[ -n $line && $line != '#'* ]]; then
      echo "tests/suites.toml:$number: expected [SUITE], or FIELD = a string without escapes, a number or true" >&2
      exit 2
    fi
  done < tests/suites.toml
}
read_table

# usage: field SUITE FIELD. Prints nothing if the suite lacks the field.
field() { printf '%s' "${table[$1.$2]:-}"; }
