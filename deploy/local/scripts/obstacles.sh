#!/usr/bin/env bash
# obstacles.sh MEGABYTES: fails, with a remedy, if this machine would stop the demo or the tests after a build of that size.
# It expects that the packages are installed.
set -euo pipefail

readonly OLDEST_POSTGRES=14 TEMPORARY_MEGABYTES=500 CACHE_MEGABYTES=500
scripts=$(dirname "$0")
status=0

obstacle() { echo "$1" >&2; status=69; }

need_room() { # need_room <folder> <megabytes> <variable that moves it> [reused]
  local existing=$1 free missing
  while [ ! -e "$existing" ]; do existing=$(dirname "$existing"); done
  if [[ ! -d $existing || ! -w $existing ]]; then
    obstacle "you cannot write to $existing: change its owner, or set $3 to another folder"
    return
  fi
  free=$(df -Pm "$existing" | awk 'NR == 2 { print $4 }')
  missing=$(($2 - free))
  if ((missing > 0)) && [[ -n ${4:-} && -d $1 ]]; then missing=$((missing - $(du -sm "$1/" | cut -f 1))); fi
  ((missing <= 0)) || obstacle "$1 has only $free MB free: free $missing MB more, or set $3 to a folder on another disk"
}

target=$("$scripts/target.sh")
need_room "$target" "$1" CARGO_TARGET_DIR reused
need_room "${TMPDIR:-/tmp}" "$TEMPORARY_MEGABYTES" TMPDIR
if ! "$scripts/bitcoind.sh" --find &>/dev/null; then
  need_room "${XDG_CACHE_HOME:-$HOME/.cache}/holdfast" "$CACHE_MEGABYTES" XDG_CACHE_HOME reused
fi

postgres=$(compgen -G '/usr/lib/postgresql/*/bin/postgres' | sort --version-sort | tail -n 1) || postgres=postgres
if [[ $("$postgres" --version) =~ [0-9]+ ]] && ((BASH_REMATCH[0] < OLDEST_POSTGRES)); then
  obstacle "Postgres ${BASH_REMATCH[0]} is too old: install version $OLDEST_POSTGRES or newer"
fi
if [ "$EUID" -eq 0 ] && ! setpriv --reuid postgres --regid postgres --clear-groups true; then
  obstacle 'Postgres does not run as root, and cannot become the user postgres: create that user, or run make as another one'
fi
id -un &>/dev/null || obstacle "Postgres needs a name for the user id $EUID: add one to /etc/passwd, or run make as another user"
exit "$status"
