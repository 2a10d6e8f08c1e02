# shellcheck shell=bash
# Builds the image from the programs in HAYSTACK_BINARIES, saves it as $work/image.tar, and validates the Compose file.
repository=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
compose=$HAYSTACK_TARGET/docker-compose/bin/docker-compose
[ -x "$compose" ] || compose=$(command -v docker-compose) || {
  command -v micromamba > /dev/null || { echo "install docker-compose 2 or later, or micromamba" >&2 && exit 1; }
  micromamba create --quiet --yes --prefix "$HAYSTACK_TARGET/docker-compose" --channel conda-forge docker-compose
  compose=$HAYSTACK_TARGET/docker-compose/bin/docker-compose
}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# A private store leaves this host's images alone.
printf '[storage]\ndriver = "vfs"\ngraphroot = "%s"\nrunroot = "%s"\n' "$work/store" "$work/run" > "$work/storage.conf"
image=$(CONTAINERS_STORAGE_CONF=$work/storage.conf ENGINE=podman "$repository/tools/image/build" "$HAYSTACK_BINARIES")
CONTAINERS_STORAGE_CONF=$work/storage.conf podman save --quiet --output "$work/image.tar" "$image"

named=$(REDIS_PASSWORD=unused "$compose" --file "$repository/tools/image/compose.yaml" config --images)
[ "$named" = "$image" ] || { echo "tools/image/compose.yaml names $named instead of $image" >&2 && exit 1; }
