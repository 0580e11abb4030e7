#!/usr/bin/env bash
# Stands in for ssh and for the hosts h1 to h3, in hosts.py and hosts.rs. It connects to nothing, and runs no node.
#
# It answers the requests of src/cli/commands/deploy/host.sh from files in the current folder. HOST.facts has the state of
# a host; later lines win. `commands` gets the arguments of each `meridian`. A host with a file HOST.broken cannot restart.
set -euo pipefail
if [[ $* == *' -G '* ]]; then
  destination=${!#}
  echo "hostname ${destination#*@}.test"
  exit
fi
destination=${*: -2:1}
host=${destination#*@}
identity="{\"cluster_id\": \"recorded\", \"node\": ${host#h}}"
# The recording of 0.4 has no such file.
release=$(cat release 2>/dev/null || echo 'meridian 0.4.0')

note() { printf '%s\n' "$@" >>"$host.facts"; }

answer() {
  local request=$1
  shift
  case $request in
    facts) cat "$host.facts" ;;
    clock) echo "$(date +%s)000" ;;
    identity) echo "$identity" ;;
    upload) read -r -N "$3" _ ;;
    check) echo "$release" ;;
    install) note "installed $1" "release $release" ;;
    write)
      while [ $# -gt 0 ]; do
        note "file $(printf %s "$2" | sha256sum | cut -d ' ' -f 1)  $1"
        shift 2
      done
      ;;
    restart) [ ! -e "$host.broken" ] && note "started $1" 'unit active' 'enabled meridian.service' "identity $identity" ;;
    backups) for unit in "${@:2}"; do note "enabled $unit"; done ;;
    http) echo 'HTTP/1.1 200 OK' ;;
    record) note "description $1" ;;
    claim | reach) ;;
    meridian) echo "$*" >>commands && cat status.json ;;
    *) echo "ssh.sh does not know the request $request" && false ;;
  esac
}

# Skips the text of host.sh.
while read -r line && [ "$line" != 'serve; exit' ]; do :; done
while read -r -d '' count; do
  words=()
  while [ ${#words[@]} -lt "$count" ]; do
    IFS= read -r -d '' word
    words+=("$word")
  done
  code=0
  text=$(answer "${words[@]}") || code=$?
  printf '\0%s\0%s\0' "$code" "$text"
done
