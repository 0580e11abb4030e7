# shellcheck shell=bash
# The part of `meridian deploy` that runs on a host, as root. ssh.rs sends this text to `bash -s`, calls `serve`, and sends requests.
#
# A request is a count and that many words, each ended by a zero byte. The first word names a function `do_…`, and the others are
# its arguments. No shell parses them, so a name or a setting cannot become a command.
# Each function can be interrupted and repeated. Files are replaced by renaming.
set -uo pipefail
export LC_ALL=C PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
unset "${!MERIDIAN_@}"
umask 022

DATA=/var/lib/meridian
ETC=/etc/meridian
# Has uploaded packages until they are installed, and the notes `installed` and `started`.
WORK=/usr/local/lib/meridian-deploy
BACKUP_UNITS=(meridian-backup.timer meridian-backup-verify.timer meridian-backup-follow.service)

die() { printf '%s\n' "$*" >&2; exit 1; }
program() { if [ -e /usr/local/bin/meridian ]; then echo /usr/local/bin/meridian; else echo /usr/bin/meridian; fi; }
# Changes when somebody installs another program by hand.
stamp() { stat -c %s-%Y "$(program)"; }
property() { systemctl show --value --property "$1" meridian; }
is_ours() { local line; [ -r "$1" ] && read -r line <"$1" && [[ $line == '# Written by meridian deploy'* ]]; }
is_enabled() { compgen -G "/etc/systemd/system/*.wants/$1" >/dev/null; }

# Waits for a step of an interrupted command that still runs.
lock() {
  exec 9>/run/meridian-deploy.lock
  flock -w 120 9 || die "another meridian deploy is changing this host"
}

do_clock() { date +%s%3N; }

do_identity() { if [ -e $DATA/identity.json ]; then tr -d '\n' <$DATA/identity.json; fi; }

# Prints the ports at which other processes than the node listen.
busy_ports() {
  local own address inode
  own=$(ls -l "/proc/$(property MainPID)/fd" 2>/dev/null) || true
  while read -r _ address _ _ _ _ _ _ _ inode _; do
    [[ $own == *"socket:[$inode]"* ]] || echo "busy $((16#${address##*:}))"
  done < <(grep -hs ':0000 0A ' /proc/net/tcp /proc/net/tcp6)
}

# Prints the lines that facts.rs reads. Changes nothing. The arguments are host names to look up.
do_facts() {
  local name digest installed folder=$DATA
  [ ! -e /run/meridian-deploy.lock ] || lock
  for name in systemctl useradd flock sha256sum timeout find getent; do hash "$name" 2>/dev/null || die "$name is missing"; done
  [ -d /run/systemd/system ] || die "systemd does not run"
  echo "processor $(uname -m)"
  echo "machine $(</proc/sys/kernel/random/boot_id) $(readlink /proc/self/ns/net)"
  sed -n 's/^MemAvailable: *\([0-9]*\).*/memory_kib \1/p' /proc/meminfo
  [ -d $folder ] || folder=/var/lib
  echo "disk_kib $(($(stat -f -c '%a * %S' $folder) / 1024))"
  if hash dpkg 2>/dev/null; then echo "dpkg yes"; fi
  echo "unit $(property ActiveState)"
  busy_ports
  if [ $# -gt 0 ] && ! getent hosts "$@" >/dev/null; then
    for name; do getent hosts "$name" >/dev/null || echo "unresolved $name"; done
  fi
  if [ -e $DATA/identity.json ]; then
    echo "identity $(do_identity)"
  elif [ -d $DATA ] && [ -n "$(find $DATA/ -type f -size +0 ! -name 'RESERVE*' ! -name LOCK ! -name 'identity*' -print -quit)" ]; then
    echo "identity missing"
  fi
  if [ -x "$(program)" ]; then
    echo "release $("$(program)" version)"
    if [ -s $WORK/installed ] && read -r digest installed <$WORK/installed && [ "$installed" = "$(stamp)" ]; then
      echo "installed $digest"
    fi
  fi
  if [ -e $WORK/started ]; then echo "started $(<$WORK/started)"; fi
  for name in "$WORK"/ready-*; do if [ -d "$name" ]; then echo "uploaded ${name##*-}"; fi; done
  for name in meridian.service "${BACKUP_UNITS[@]}"; do if is_enabled "$name"; then echo "enabled $name"; fi; done
  for name in $ETC/node.toml $ETC/backup.env; do if [ -e "$name" ] && ! is_ours "$name"; then echo "by_hand $name"; fi; done
  { sha256sum $ETC/{node.toml,backup.env,backup.key} $ETC/tls/* 2>/dev/null || true; } | sed 's/^/file /'
}

do_upload() { # DIGEST KIND BYTES; the package follows on standard input
  local dir=$WORK/partial-$$
  rm -rf $WORK/partial-* $WORK/ready-*
  mkdir -p "$dir"
  trap 'rm -rf "$WORK/partial-$$"' EXIT
  dd of="$dir/package" bs=1M iflag=fullblock,count_bytes count="$3" status=none
  [ "$(stat -c %s "$dir/package")" = "$3" ] || die "the upload was interrupted"
  case $2 in
    binary) mv "$dir/package" "$dir/meridian" ;;
    archive) tar -xzOf "$dir/package" --wildcards --no-wildcards-match-slash '*/meridian' >"$dir/meridian" ;;
    debian) dpkg-deb --fsys-tarfile "$dir/package" | tar -xO ./usr/bin/meridian >"$dir/meridian" ;;
  esac
  chmod 0755 "$dir/meridian"
  sync "$dir"/*
  mv -T "$dir" "$WORK/ready-$1"
}

# Lets an uploaded program, or else the installed one, check settings. Prints its release.
do_check() { # DIGEST SETTINGS
  local file=$WORK/ready-$1/meridian text
  [ -n "$1" ] || file=$(program)
  "$file" version || die "the program does not run on this host"
  text=$(printf %s "$2" | "$file" start --check --config /dev/stdin --data $DATA --tls $ETC/tls 2>&1) || die "$text"
}

do_install() { # DIGEST KIND [UNIT TEXT]…
  local digest=$1 kind=$2 dir=$WORK/ready-$1 units=/etc/systemd/system
  shift 2
  lock
  if [ "$kind" = debian ]; then
    dpkg -i "$dir/package"
    # The files of an earlier binary or archive would take precedence.
    while [ $# -gt 0 ]; do rm -f "$units/$1"; shift 2; done
    rm -f /usr/local/bin/meridian
  else
    getent passwd meridian >/dev/null ||
      useradd --system --user-group --home-dir $DATA --no-create-home --shell /usr/sbin/nologin meridian
    while [ $# -gt 0 ]; do printf %s "$2" >"$dir/$1"; shift 2; done
    cp -lf "$dir/meridian" /usr/local/bin/meridian.new 2>/dev/null || cp -f "$dir/meridian" /usr/local/bin/meridian.new
    sync "$dir"/* /usr/local/bin/meridian.new
    mv -Z "$dir"/*.service "$dir"/*.timer $units
    [ /usr/local/bin/meridian.new -ef /usr/local/bin/meridian ] || mv -Z /usr/local/bin/meridian{.new,}
  fi
  systemctl daemon-reload
  echo "$digest $(stamp)" >$WORK/installed
  rm -rf "$dir" /usr/local/bin/meridian.new
}

do_write() { # [PATH CONTENT]…
  local paths=() path
  lock
  install -d -g meridian -m 0750 $ETC/tls
  while [ $# -gt 0 ]; do
    printf %s "$2" | install -m 0640 -g meridian /dev/stdin "$1.new"
    paths+=("$1")
    shift 2
  done
  sync "${paths[@]/%/.new}"
  for path in "${paths[@]}"; do
    # Older backups need the older key.
    if [ "$path" = $ETC/backup.key ]; then mv --backup=numbered "$path.new" "$path"; else mv "$path.new" "$path"; fi
  done
  if [[ ${paths[*]} == *backup* ]] && is_enabled meridian-backup-follow.service; then systemctl restart meridian-backup-follow; fi
}

do_enable() { systemctl --quiet --force enable meridian; }

do_restart() { # REVISION
  lock
  do_enable
  systemctl restart meridian
  mkdir -p $WORK
  echo "$1" >$WORK/started
  if is_enabled meridian-backup-follow.service; then systemctl restart meridian-backup-follow; fi
}

do_start() { systemctl start meridian; }

do_stop() {
  lock
  [ "$(property ActiveState)" = inactive ] || systemctl stop meridian
}

do_kill() {
  [ "$(property MainPID)" = 0 ] || systemctl kill --signal KILL meridian
  do_stop
}

# Enables these units for backups, and disables the others.
do_backups() { # TARGET [UNIT]…
  local target=$1 unit
  shift
  if [[ $target == /* ]] && [ ! -e "$target" ]; then install -d -o meridian -g meridian -m 0700 "$target"; fi
  for unit in "${BACKUP_UNITS[@]}"; do
    if [[ " $* " == *" $unit "* ]]; then
      systemctl --quiet --force enable --now "$unit"
    elif is_enabled "$unit"; then
      systemctl --quiet disable --now "$unit"
    fi
  done
  if [ $# = 0 ] && is_ours $ETC/backup.env; then rm $ETC/backup.env; fi
}

# Stops the node for good, and takes its private key away. The data stays.
do_retire() {
  do_stop
  do_backups ''
  if is_enabled meridian.service; then systemctl --quiet disable meridian; fi
  if is_ours $ETC/node.toml; then rm $ETC/node.toml; fi
  rm -f $ETC/tls/{tls.key,tls.crt,ca.crt} $WORK/started
}

# The folder stays, because it may be a mount point. The identity goes first, so that no node starts with a part of its data.
do_delete_data() {
  rm -f $DATA/identity.json
  if [ -d $DATA ]; then find $DATA/ -xdev -mindepth 1 ! -name lost+found -delete; fi
}

# Prints the answer of the node's HTTP port, or nothing if the port is not open yet. Fails if the node has ended.
do_http() { # IP PORT PATH
  if { exec 3<>"/dev/tcp/$1/$2"; } 2>/dev/null; then
    (printf 'GET %s HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n' "$3" >&3) || true
    timeout 5 cat <&3 || true
  elif [ "$(property ActiveState)" != active ]; then
    die "the node has ended. Its log:"$'\n'"$(journalctl --no-pager --output cat --lines 10 --unit meridian)"
  fi
}

do_reach() { # PORT ADDRESS…
  local address
  for address in "${@:2}"; do
    # shellcheck disable=SC2016 # the inner shell gets them as arguments
    timeout 10 bash -c ': <>"/dev/tcp/$1/$2"' - "$address" "$1" 2>/dev/null ||
      die "cannot connect to port $1 of $address, where a node runs; check the firewall and the address"
  done
}

do_meridian() { "$(program)" --tls $ETC/tls --output json "$@"; }

# An answer is a zero byte, the exit code, a zero byte, the output, and a zero byte.
serve() {
  local count word words text code
  while read -r -d '' count; do
    words=()
    while [ ${#words[@]} -lt "$count" ]; do
      IFS= read -r -d '' word || return
      words+=("$word")
    done
    text=$(
      set -e
      exec 2>&1
      [ "${words[0]}" = upload ] || exec </dev/null
      "do_${words[0]}" "${words[@]:1}"
    )
    code=$?
    # The rest of the package must not be read as requests.
    if [ "${words[0]}" = upload ] && [ $code != 0 ]; then die "$text"; fi
    printf '\0%s\0%s\0' $code "$text"
  done
}
