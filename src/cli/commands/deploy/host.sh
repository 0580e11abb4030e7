# shellcheck shell=bash
# The part of `meridian deploy` that runs on a host, as root. ssh.rs sends this text to `bash -s`, calls `serve`, and sends requests.
#
# A request is a count and that many words, each ended by a zero byte. The first word names a function `do_…`, and the others are
# its arguments. No shell parses them, so a name or a setting cannot become a command.
# Each function can be interrupted and repeated. Files are replaced by renaming.
set -uo pipefail
export LC_ALL=C PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
unset "${!MERIDIAN_@}"
# An exported TMOUT would end the `read` in `serve`.
unset TMOUT
umask 022

DATA=/var/lib/meridian
ETC=/etc/meridian
# Has uploaded packages until they are installed, the description of the cluster, and the notes `installed`, `started` and `tried`.
WORK=/usr/local/lib/meridian-deploy
BACKUP_UNITS=(meridian-backup.timer meridian-backup-verify.timer meridian-backup-follow.service)
MOUNT_DROP_INS=(/etc/systemd/system/meridian-backup{,-verify,-follow}.service.d/meridian-deploy.conf)
NEEDRESTART=/etc/needrestart/conf.d/meridian.conf
# Locked for the whole time of a command that changes the cluster. It names that command.
CLAIM=/run/meridian-deploy.claim
AS_USER=(setpriv --reuid meridian --regid meridian --init-groups)

die() { printf '%s\n' "$*" >&2; exit 1; }
program() { if [ -e /usr/local/bin/meridian ]; then echo /usr/local/bin/meridian; else echo /usr/bin/meridian; fi; }
# Changes when somebody installs another program by hand.
stamp() { stat -c %s-%Y "$(program)"; }
property() { systemctl show --value --property "$1" meridian; }
is_ours() { local line; [ -r "$1" ] && read -r line <"$1" && [[ $line == '# Written by meridian deploy'* ]]; }
is_enabled() { compgen -G "/etc/systemd/system/*.wants/$1" >/dev/null; }
may_write() { timeout -s KILL 20 "${AS_USER[@]}" test -w "$1"; }

# Waits for a step of an interrupted command that still runs.
lock() {
  exec 9>/run/meridian-deploy.lock
  flock -w 120 9 || die "another meridian deploy is changing this host"
}

# Takes the lock that `serve` keeps until the connection ends. Prints the holder if another command has it.
do_claim() { # COMMAND SECONDS
  local end=$((SECONDS + $2))
  until flock -w 1 8; do
    # One machine can be listed under two names.
    [[ $(<$CLAIM) != "$1;"* ]] || return 0
    [ $SECONDS -lt $end ] || { echo "held by $(<$CLAIM)"; return; }
  done
  echo "$1; if that has ended, run \`kill $$\` on this host" >$CLAIM
}

do_record() { # DESCRIPTION
  mkdir -p $WORK
  printf '%s\n' "$1" | install -m 0600 /dev/stdin $WORK/description.new
  sync $WORK/description.new
  mv $WORK/description{.new,}
  sync $WORK
}

# The dot keeps the last line end, which `serve` would drop.
do_read() { cat "$1"; echo .; } # PATH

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

# Whether a backup has worked with today's settings, and its folder can still be written.
is_target_tried() {
  local digest target
  [ -e $WORK/tried ] && { read -r digest && IFS= read -r target; } <$WORK/tried &&
    [ "$digest" = "$(sha256sum <$ETC/backup.env)" ] && { [[ $target != /* ]] || may_write "$target"; }
}

# Prints the lines that facts.rs reads. Changes nothing. The arguments are host names to look up.
do_facts() {
  local name digest installed folder=$DATA
  [ ! -e /run/meridian-deploy.lock ] || lock
  for name in systemctl useradd flock setpriv sha256sum timeout find getent; do hash "$name" 2>/dev/null || die "$name is missing"; done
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
  if [ -s $WORK/description ]; then echo "description $(<$WORK/description)"; fi
  for name in ca.crt tls.crt; do if [ -e $ETC/tls/$name ]; then sed "s/^/$name /" $ETC/tls/$name; echo; fi; done
  if is_ours $ETC/backup.env && ! is_target_tried; then echo "untried yes"; fi
  { systemctl --version 2>/dev/null || true; } | sed -n 's/^\(systemd [0-9]*\).*/\1/p'
  if [ -n "${SUDO_USER:-}" ]; then
    { sudo -n -l -U "$SUDO_USER" 2>/dev/null || true; } | sed '/^$/,$d' | tr ', ' '\n' | sed -n 's/^!\?log_/sudo &/p'
  fi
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

do_install() { # DIGEST KIND EXCEPTION [UNIT TEXT]…
  local digest=$1 kind=$2 exception=$3 dir=$WORK/ready-$1 units=/etc/systemd/system
  shift 3
  lock
  if [ "$kind" = debian ]; then
    # dpkg would ask before it replaces a file that no package has brought.
    dpkg --search $NEEDRESTART >/dev/null 2>&1 || rm -f $NEEDRESTART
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
  [ -s $NEEDRESTART ] || printf %s "$exception" | install -D -m 0644 /dev/stdin $NEEDRESTART
  systemctl daemon-reload
  echo "$digest $(stamp)" >$WORK/installed
  rm -rf "$dir" /usr/local/bin/meridian.new
}

# Lets the node enter the folder of its settings, which may have been made for root alone.
open_settings() { "${AS_USER[@]}" test -x $ETC || { chgrp meridian $ETC; chmod g+rx $ETC; }; }

do_write() { # [PATH CONTENT]…
  local paths=() path
  lock
  install -d -g meridian -m 0750 $ETC/tls
  open_settings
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
  open_settings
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

# Gives a missing or empty folder, such as a freshly mounted disk, to the user of the units.
provide_folder() {
  [ -e "$1" ] || install -d -o meridian -g meridian -m 0700 "$1"
  if ! may_write "$1" && [ -z "$(find "$1/" -mindepth 1 -maxdepth 1 ! -name lost+found -print -quit)" ]; then
    install -d -o meridian -g meridian -m 0700 "$1/" || true
  fi
  may_write "$1" || die "the user meridian cannot write to $1; give it that folder, or name a new folder in it"
  [ "$(stat -Lc %d "$1")" != "$(stat -Lc %d $DATA)" ] || echo "note: $1 is on the disk of the node, and would be lost with it"
}

# Makes the units wait for the disk of a folder. Without a folder, ends that.
require_mount() {
  local file path
  path=$(printf %s "$1" | sed 's/[\\"]/\\&/g; s/%/%%/g')
  rm -f "${MOUNT_DROP_INS[@]}"
  if [[ $1 == /* ]]; then
    for file in "${MOUNT_DROP_INS[@]}"; do
      printf '[Unit]\nRequiresMountsFor="%s"\n' "$path" | install -D -m 0644 /dev/stdin "$file"
    done
  fi
  systemctl daemon-reload
}

# Exports the variables of backup.env. As for systemd, their values are text.
export_backup_env() {
  local line name value
  while IFS= read -r line; do
    [[ $line =~ ^([A-Za-z_][A-Za-z0-9_]*)\ *=\ *(.*)$ ]] || continue
    name=${BASH_REMATCH[1]}
    value=${BASH_REMATCH[2]}
    case $value in
      \'*\') value=${value:1:-1} ;;
      \"*\") value=$(printf %s "${value:1:-1}" | sed 's/\\\([\\"`$]\)/\1/g') ;;
      *) value=$(printf %s "$value" | sed 's/\\\(.\)/\1/g') ;;
    esac
    export "$name=$value"
  done <$ETC/backup.env
}

# Runs the command of meridian-backup.service as its user. The unit continues a backup that takes longer than 40 s.
try_backup() {
  local options text code=0
  text=$(
    cd /
    export MERIDIAN_TLS_DIR=$ETC/tls
    export_backup_env
    read -ra options <<<"${OPTIONS:-}"
    [[ ${options[*]} == *--patience* ]] || options+=(--patience 10s)
    timeout -k 20 40 "${AS_USER[@]}" "$(program)" backup create "${TARGET:-}" "${options[@]}" 2>&1
  ) || code=$?
  case $code in
    # 8: the target works, but the cluster lacks a partition.
    0 | 8) ;;
    124) systemctl start --no-block meridian-backup; echo "note: the first backup goes on; \`status\` shows when it is done" ;;
    *) die "a backup to $1 has failed: $text" ;;
  esac
}

# Tries the target. Then enables these units for backups, and disables the others.
do_backups() { # TARGET [UNIT]…
  local target=$1 unit
  shift
  rm -f $WORK/tried
  if [[ $target == /* ]]; then provide_folder "$target"; fi
  require_mount "$target"
  if [ -e /etc/systemd/system/meridian-backup.service.d/override.conf ] && [ $# -gt 0 ]; then
    echo "note: the unit was edited, so try it yourself: systemctl start meridian-backup"
  elif [ $# -gt 0 ]; then
    try_backup "$target"
  fi
  for unit in "${BACKUP_UNITS[@]}"; do
    if [[ " $* " == *" $unit "* ]]; then
      systemctl --quiet --force enable --now "$unit"
    elif is_enabled "$unit"; then
      systemctl --quiet disable --now "$unit"
    fi
  done
  if [ $# -gt 0 ]; then
    mkdir -p $WORK
    printf '%s\n' "$(sha256sum <$ETC/backup.env)" "$target" >$WORK/tried
  elif is_ours $ETC/backup.env; then
    rm $ETC/backup.env
  fi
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
  rm -f $DATA/identity.json $WORK/description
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
    # Every user who can open the file could lock it.
    if [ "${words[0]}" = claim ]; then (umask 077; : >>$CLAIM); exec 8>>$CLAIM; fi
    text=$(
      set -e
      exec 2>&1
      [ "${words[0]}" = claim ] || exec 8>&-
      [ "${words[0]}" = upload ] || exec </dev/null
      "do_${words[0]}" "${words[@]:1}"
    )
    code=$?
    # The rest of the package must not be read as requests.
    if [ "${words[0]}" = upload ] && [ $code != 0 ]; then die "$text"; fi
    printf '\0%s\0%s\0' $code "$text"
  done
}
