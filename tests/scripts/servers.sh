# shellcheck shell=bash
# Installs the releases of Redis and Valkey that Debian lacks, and exports the paths of their servers. The search path
# keeps Debian's Redis. Source this in the repository's root.

. tests/scripts/conda.sh

# usage: export_server VARIABLE PROGRAM VERSION
export_server() {
  local path
  path=$(conda_tools "servers/$2-$3" "$2=$3" && command -v "$2")
  export "$1=$path"
}

export_server HAYSTACK_REDIS_6 redis-server 6.2.6
export_server HAYSTACK_REDIS_8 redis-server 8.8.0
export_server HAYSTACK_VALKEY_9 valkey-server 9.1.0
