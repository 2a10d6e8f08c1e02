# shellcheck shell=bash disable=SC2154 # The scenario sets the password.
# An application on the host n10 that must see no error, and helpers for the checks around it. To be sourced after network.sh.

step() { printf '%3d s  %s\n' "$SECONDS" "$*"; }
is() { [ "$1" = "$2" ] || die "expected \`$1\`, got \`$2\`"; }
holds() { [ "$1" = "$(on "${@:2}")" ]; }
ctl() { on "$1" haystackctl --timeout 60 "${@:2}"; }
give() { on "$1" sh -c "cat > '$2.new' && mv '$2.new' '$2'"; }
field() { /usr/bin/python3 -c 'import json, sys; it = json.load(sys.stdin); print(eval(sys.argv[1]))' "$1"; }
# usage: redis ADDRESS USER PASSWORD COMMAND...
redis() { on n10 env REDISCLI_AUTH="$3" redis-cli --tls --cacert /root/ca.crt -h "$1" --user "$2" "${@:4}" 2>&1; }
is_refused() { grep -q WRONGPASS <<< "$(redis "$@" ping)"; }
start_application() {
  on n10 rm -f /root/enough /root/progress
  on n10 systemd-run --quiet --unit application /usr/bin/python3 /root/sentinel_client.py "$@"
  await_writes
}
progress() { on n10 cat /root/progress 2>/dev/null || true; }
has_failed() { on n10 systemctl --quiet is-failed application; }
has_moved_on() { has_failed || { [ "$(progress)" != "$1" ] && [[ $(progress) == *" $password" ]]; }; }
check_application() { ! has_failed || die "the application saw an error: $(on n10 journalctl --output cat --unit application)"; }
# Waits for a whole round of writes, with a new connection and the current password.
await_writes() {
  for _ in 1 2; do within 30 has_moved_on "$(progress)"; done
  check_application
}
stop_application() {
  on n10 touch /root/enough
  within 30 on n10 sh -c '! systemctl --quiet is-active application'
  check_application
}
