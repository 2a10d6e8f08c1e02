# Hosts with a real systemd as their first process, in namespaces of this machine's kernel. To be sourced, as root.
#
#   boot_host NAME      starts a host, and waits until it is up
#   cut_power NAME...   kills all processes of these hosts; boot_host starts one again with its files
#   on NAME COMMAND...  runs a command there
#   within SECONDS COMMAND...  waits until a command succeeds
#
# They end with the script that started them, however that ends, and leave nothing.

here=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
declare -A init
scratch=$(mktemp -d)
cgroups=
disks=()

end_hosts() {
  local pid
  for pid in "${init[@]}"; do kill -KILL "$pid" 2>/dev/null || true; done
  # Killing the init process kills the whole host. Suppress the job messages of the shell.
  wait 2>/dev/null
  [ -z "$cgroups" ] || find "$cgroups" -depth -type d -exec rmdir {} +
  [ "${#disks[@]}" -eq 0 ] || umount --lazy "${disks[@]}"
  rm -rf "$scratch"
}
trap end_hosts EXIT
trap 'exit 130' INT
trap 'exit 143' TERM HUP

die() {
  echo "$*" >&2
  exit 1
}

within() {
  local limit=$((SECONDS + $1)) said
  shift
  until said=$("$@" 2>&1); do
    [ "$SECONDS" -lt "$limit" ] || die "not in time: $*: $said
$(tail -n 20 "$scratch"/*.console)"
    sleep 0.1
  done
}

[ "$(id -u)" -eq 0 ] || die "the hosts are namespaces of this machine, and making them needs root"
for place in /sys/fs/cgroup/unified /sys/fs/cgroup; do
  if [ "$(stat -f -c %T "$place" 2>/dev/null)" = cgroup2fs ]; then
    cgroups=$place/haystack-test.$$
    mkdir "$cgroups"
    break
  fi
done
[ -n "$cgroups" ] || die "systemd needs the unified cgroup hierarchy, and /sys/fs/cgroup has none"

on() {
  local host=$1
  shift
  nsenter --target "${init[$host]}" --mount --uts --ipc --net --pid --cgroup -- \
    env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8 TERM=dumb SYSTEMD_PAGER= "$@"
}

is_up() {
  # Until then its root is that of this machine, whose own systemd would answer.
  [ "$(cat "/proc/${init[$1]}/comm")" = systemd ] || return 1
  # Degraded, if some unit of this machine does not work in namespaces.
  on "$1" systemctl is-system-running --wait | grep -qx 'running\|degraded'
}

has_child() {
  grep -q . "/proc/$1/task/$1/children"
}

boot_host() {
  local host=$1 parent
  mkdir "$cgroups/$host"
  if [ ! -d "$scratch/$host" ]; then
    mkdir "$scratch/$host"
    mount -t tmpfs -o mode=755 tmpfs "$scratch/$host"
    disks+=("$scratch/$host")
  fi
  (
    echo "$BASHPID" > "$cgroups/$host/cgroup.procs"
    exec unshare --mount --uts --ipc --net --pid --cgroup --fork --kill-child "$here/boot" "$scratch/$host" "$host"
  ) > "$scratch/$host.console" 2>&1 &
  parent=$!
  within 10 has_child "$parent"
  init[$host]=$(tr -d ' ' < "/proc/$parent/task/$parent/children")
  within 60 is_up "$host"
}

remove_cgroup() {
  find "$cgroups/$1" -depth -type d -exec rmdir {} +
}

cut_power() {
  local host
  for host in "$@"; do kill -KILL "${init[$host]}"; done
  for host in "$@"; do
    unset "init[$host]"
    within 20 remove_cgroup "$host"
  done
}

# Hosts boot only to basic.target, which leaves this out.
start_enabled_daemons() {
  on "$1" find /etc/systemd/system -name 'haystackd*' -type l -printf '%f\n' > "$scratch/enabled"
  local units
  mapfile -t units < "$scratch/enabled"
  [ "${#units[@]}" -eq 0 ] || on "$1" systemctl start "${units[@]}"
}
