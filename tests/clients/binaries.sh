# shellcheck shell=bash
# Exports HAYSTACK_BINARIES, the directory of haystackd and haystackctl. If it is not set, builds them for release.
# Source it before changing the directory, since the path may be relative.

if [ -z "${HAYSTACK_BINARIES:-}" ]; then
  HAYSTACK_BINARIES=$(
    cd "$(dirname "${BASH_SOURCE[0]}")/../.." &&
      .ci/debian-packages gcc libc6-dev &&
      cargo build --release --locked -p haystackd -p haystackctl &&
      realpath "${CARGO_TARGET_DIR:-target}/release"
  )
fi
HAYSTACK_BINARIES=$(realpath "$HAYSTACK_BINARIES")
export HAYSTACK_BINARIES
