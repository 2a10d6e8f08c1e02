# shellcheck shell=bash disable=SC2154 # hosts.sh declares the array of init processes.
# A private network for the hosts. To be sourced after hosts.sh.
#
#   boot_connected nN   starts a host with the address 10.0.0.N

unshare --net sleep infinity &
init["hub"]=$!
hub() { nsenter --target "${init["hub"]}" --net -- "$@"; }
is_apart() { [ "$(readlink "/proc/${init["hub"]}/ns/net")" != "$(readlink /proc/self/ns/net)" ]; }
within 10 is_apart
hub ip link add hub type bridge
hub ip link set hub up
links=0
boot_connected() {
  # The link of a previous boot may not be gone yet.
  local host=$1 link=link$((links += 1))
  boot_host "$host"
  hub ip link add "$link" type veth peer name eth0 netns "${init[$host]}"
  hub ip link set "$link" master hub up
  on "$host" ip address add "10.0.0.${host#n}/24" dev eth0
  on "$host" ip link set eth0 up
}
