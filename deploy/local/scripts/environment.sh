#!/usr/bin/env bash
# environment.sh COMMAND...: runs the demo or the tests without those settings of your shell that would disturb them.
set -euo pipefail

# If you are root, Postgres runs as another user, who must read what the tests write. Secrets get their modes explicitly.
umask 022
# Many shells allow 1,024 open files, which all tests in one process share.
open_files=$(ulimit -Hn)
ulimit -Sn $((open_files < 65536 ? open_files : 65536))

# These would direct psql, holdfast and the clients of AWS to your own servers.
unset "${!AWS_@}" "${!PG@}" "${!PATRONI_@}" "${!ETCD@}" "${!HOLDFAST_CLI__@}" HOLDFAST_{ENDPOINTS,SIGNERS,CERT,KEY,CA,CONFIG}
export PSQLRC=/dev/null

# Tests read logs, and the messages of other programs.
unset RUST_LOG COLUMNS CLICOLOR_FORCE LANG LANGUAGE "${!LC_@}"

# Downloads still need your proxy. Not all clients understand a range of addresses.
direct=${no_proxy:-${NO_PROXY:-}}
[ "$direct" = '*' ] || direct+=${direct:+,}localhost,127.0.0.1,127.0.0.0/8
export no_proxy=$direct NO_PROXY=$direct

# The path of a socket has at most 107 bytes, and tests put paths into other programs' configurations without quotes.
is_suitable() {
  [[ $1 =~ ^/[a-zA-Z0-9/._-]{1,40}$ && -d $1 && -w $1 ]] || return
  [ "$EUID" -ne 0 ] || setpriv --reuid 65534 --regid 65534 --clear-groups test -x "$1"
}
if [ -z "${TMPDIR:-}" ]; then
  unset TMPDIR
elif ! is_suitable "$TMPDIR"; then
  echo "using /tmp, because TMPDIR=$TMPDIR is not a short, plain path that you can write to and Postgres can enter" >&2
  unset TMPDIR
fi

exec "$@"
