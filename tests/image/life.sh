# shellcheck shell=bash
# The life of a container, which is the same with and without a runtime. The caller defines:
#   $work, $data                    a scratch directory, and the volume's directory
#   start HOSTNAME [NAME=VALUE...]  starts the entry point on the same volume, with port 6379 on 127.0.0.1
#   signal NAME                     signals it
#   finish                          waits for it, and leaves its output in $work/log and its exit status in $status
#   inside COMMAND...               runs a command in it
#   healthy, unhealthy              whether the image's health check passes, and whether it fails
: "${work:?}"
password=pw-$RANDOM-$RANDOM-$RANDOM
status=
# The entry point's arguments for `start`, in place of the image's.
arguments=()

die() { echo "FAILED: $*" >&2 && exit 1; }
step() { echo "--- $* (at $SECONDS s)"; }
redis() { REDISCLI_AUTH=$password redis-cli "$@" 2>&1; }
# usage: expect PATTERN TEXT
expect() { [[ $2 =~ $1 ]] || die "expected /$1/, got: $2"; }
# usage: await COMMAND...
await() {
  local deadline=$((SECONDS + 120)) said
  until said=$("$@" 2>&1); do
    [ $SECONDS -lt $deadline ] || die "$* keeps failing: $said"
    sleep 0.1
  done
}
# usage: ends_with STATUS
ends_with() {
  finish
  [ "$status" = "$1" ] || die "exit status $status instead of $1: $(cat "$work/log")"
  ! grep -F "$password" "$work/log" || die "the password is in the log"
}

life() {
  step "without a password, one message names the variable"
  start first
  ends_with 78
  expect HAYSTACK_RESP_PASSWORD "$(cat "$work/log")"
  expect '^1$' "$(wc -l < "$work/log")"

  step "the first write after the health check succeeds"
  start first "HAYSTACK_RESP_PASSWORD=$password"
  await healthy
  expect '^OK$' "$(redis set greeting hello)"
  expect '^NOAUTH' "$(redis-cli get greeting)"
  expect '^1$' "$(redis eval "return redis.call('incr', KEYS[1])" 1 counter)"
  # The shell's own printf keeps the pattern out of the process list.
  ! grep -lsFf <(printf '%s\n' "$password") /proc/[0-9]*/cmdline || die "the password is in the process list"

  step "haystackctl needs no options, resolves names, and has room for temporary files"
  inside haystackctl status
  expect '^hello$' "$(inside haystackctl --connect localhost:7400 get greeting)"
  inside haystackctl backup - > "$work/backup"
  inside haystackctl backup --verify - < "$work/backup"

  step "a node that does not answer is unhealthy"
  signal STOP
  await unhealthy

  step "the data survives a kill and a new hostname"
  signal KILL
  ends_with 137
  start second "HAYSTACK_RESP_PASSWORD=$password"
  await healthy
  expect '^hello$' "$(redis get greeting)"
  expect '^2$' "$(redis incr counter)"
  inside haystackctl status
  inside haystackctl key new | install -m 400 -o 10001 /dev/stdin "${data:?}/cluster.key"
  signal TERM
  ends_with 0

  step "a mounted config overrides the presets"
  echo 'resp = "127.0.0.1:6380"' > "$data/haystackd.toml"
  arguments=(run --config /data/haystackd.toml)
  start second "HAYSTACK_RESP_PASSWORD=$password"
  # shellcheck disable=SC2034 # The `start` of the sourcing script reads it.
  arguments=()
  await healthy
  expect 'Connection refused|closed the connection|reset by peer' "$(redis ping)"
  signal TERM
  ends_with 0
  expect 'addr: 127.0.0.1:6380' "$(cat "$work/log")"

  step "the health check follows a cluster key"
  start second "HAYSTACK_RESP_PASSWORD=$password" HAYSTACK_KEY_FILE=/data/cluster.key 'HAYSTACK_LISTEN=[::]:7400'
  await healthy
  expect '^3$' "$(redis incr counter)"
  signal TERM
  ends_with 0
}
