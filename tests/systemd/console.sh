# shellcheck shell=bash disable=SC2154 # hosts.sh sets the scratch directory.
# Runs the commands of a page of the manual. To be sourced after network.sh.
#
#   prepare_hosts PACKAGE nN...  starts hosts that have the package's file in /root
#   run nN LINE                  runs a command line, which must succeed
#   run_page FILE                runs the `console` blocks of a page, and counts their lines in $commands
#
# A fence names its hosts after its language, `console n1 n2`, and without any is run on n1. What happens to hosts between the
# commands stands in comments: `<!-- test n3: COMMAND -->`, or `<!-- test reboot -->` for all hosts at once.
# The URL with PASSWORD in it stands for the one that `haystackctl init` has printed.

# The hosts share one network and accept SSH logins from each other as root.
ssh-keygen -q -t ed25519 -N '' -f "$scratch/id"
boot_with_ssh() {
  local host=$1
  boot_connected "$host"
  on "$host" install -d -m 700 /root/.ssh /etc/dropbear
  on "$host" systemd-run --quiet --unit=ssh-test dropbear -F -R
}
prepare_hosts() {
  local package=$1 host
  hosts=("${@:2}")
  for host in "${hosts[@]}"; do
    boot_with_ssh "$host"
    on "$host" sh -c 'cat > /root/.ssh/authorized_keys' < "$scratch/id.pub"
    on "$host" sh -c 'umask 077; cat > /root/.ssh/id_ed25519' < "$scratch/id"
    on "$host" sh -c 'echo StrictHostKeyChecking accept-new > /root/.ssh/config'
    on "$host" sh -c "cat > /root/${package##*/}" < "$package"
  done
}

# Runs one command as root, with the variables exported earlier on that host. `status` may report a degraded cluster.
url=
run() {
  local host=$1 line=$2 ended=0
  printf '%3d s  %s# %s\n' "$SECONDS" "$host" "$line"
  line=${line/'rediss://default:PASSWORD@10.0.0.1:6379'/$url}
  case $line in export\ *) on "$host" sh -c 'cat >> /root/exports' <<< "$line" ;; esac
  # shellcheck disable=SC2016 # The host's shell expands it.
  on "$host" timeout 90 bash -c 'cd; touch exports; . ./exports; eval "$1"' bash "$line" > "$scratch/said" 2>&1 </dev/null ||
    ended=$?
  case $line in
    /root/load-end) grep loaded "$scratch/said" || true ;;
    haystackctl\ init\ --redis*) url=$(grep -o 'rediss://.*' "$scratch/said") || true ;;
  esac
  case $ended:$line in
    0:* | 1:haystackctl\ status*) ;;
    *) die "it ended with $ended: $(cat "$scratch/said")
$(on "$host" journalctl --no-pager --lines 20 --unit haystackd)" ;;
  esac
}

commands=0
run_page() {
  local text host line fence='' lines=()
  while IFS= read -r text <&3; do
    case $text in
      '<!-- test reboot -->')
        run n1 'haystackctl put before-the-cut 1'
        printf '%3d s  all hosts lose power\n' "$SECONDS"
        cut_power "${hosts[@]}"
        for host in "${hosts[@]}"; do
          boot_with_ssh "$host"
          start_enabled_daemons "$host"
        done
        run n1 'haystackctl wait --ready && haystackctl get before-the-cut | grep -x 1'
        ;;
      '<!-- test '*)
        text=${text#'<!-- test '} text=${text%' -->'}
        for host in ${text%%: *}; do run "$host" "${text#*: }"; done
        ;;
      '```console'*) fence=${text#'```console'} fence=${fence:-n1} lines=() ;;
      '```')
        for host in $fence; do
          for line in "${lines[@]}"; do run "$host" "$line"; done
        done
        commands=$((commands + ${#lines[@]})) fence='' lines=()
        ;;
      *) [ -z "$fence" ] || lines+=("$text") ;;
    esac
  done 3< "$1"
}
