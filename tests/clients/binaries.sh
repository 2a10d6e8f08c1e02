# shellcheck shell=bash
# Exports HAYSTACK_BINARIES, the directory of haystackd and haystackctl. If it is not set, tests/build builds them.
# Source it before changing the directory, since the path may be relative.

[ -n "${HAYSTACK_BINARIES:-}" ] || HAYSTACK_BINARIES=$("$(dirname "${BASH_SOURCE[0]}")/../build")
HAYSTACK_BINARIES=$(realpath "$HAYSTACK_BINARIES")
export HAYSTACK_BINARIES
