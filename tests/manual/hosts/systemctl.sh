#!/usr/bin/env bash
# Stands in for systemctl on the hosts in namespaces. It runs the `ExecStart` of the installed meridian.service as the user
# meridian, and only enables other units. It does not restart a node that ends. `run.py systemd` has the real systemd.
set -euo pipefail

pid=0 state=inactive
if [ -s /run/node.pid ]; then
  read -r pid </run/node.pid
  if [ -e "/proc/$pid" ]; then state=active; else pid=0 state=failed; fi
fi

stop() {
  [ "$pid" = 0 ] || kill "-$1" "$pid"
  for ((i = 0; i < 600; i++)); do
    [ -e "/proc/$pid" ] || { rm -f /run/node.pid; return; }
    sleep 0.05
  done
  return 1
}

file_of() {
  local file
  for file in {/etc,/usr/lib}/systemd/system/"$1"{,.service}; do
    [ ! -e "$file" ] || { echo "$file"; return; }
  done
  return 1
}

enable_unit() {
  local file wants
  file=$(file_of "$1")
  wants=/etc/systemd/system/$(sed -n 's/^WantedBy=//p' "$file").wants
  mkdir -p "$wants"
  ln -sf "$file" "$wants"
}

start() {
  local command
  read -ra command < <(sed -n 's/^ExecStart=//p' "$(file_of meridian)")
  install -d -o meridian -g meridian -m 0700 /var/lib/meridian
  # A child of systemd would not inherit the caller's lock, which is file 9.
  setsid setpriv --reuid meridian --regid meridian --clear-groups "${command[@]}" >>/var/log/node 2>&1 </dev/null 9>&- &
  echo $! >/run/node.pid
}

case $* in
  'show --value --property MainPID meridian') echo "$pid" ;;
  'show --value --property ActiveState meridian') echo $state ;;
  'start meridian') [ $state = active ] || start ;;
  'restart meridian') stop TERM; start ;;
  'stop meridian') stop TERM ;;
  'kill --signal KILL meridian') stop KILL ;;
  daemon-reload | 'restart meridian-backup-follow' | 'start --no-block meridian-backup') ;;
  *' enable '*) enable_unit "${!#}" ;;
  *' disable '*) rm -f /etc/systemd/system/*.wants/"${!#}"{,.service} ;;
  *) echo "the stand-in for systemctl does not know: $*" >&2; exit 1 ;;
esac
