#!/usr/bin/env bash
# Prints the folder of a Debian 13 root that resembles Debian's EC2 image. Builds it once, in the user's cache directory.
# The check has no internet, so the packages that its machines install later are already in apt's cache.
set -euo pipefail

cache=${XDG_CACHE_HOME:-$HOME/.cache}/holdfast/aws-root-$(sha256sum <"$0" | cut -c1-12)
if [ ! -e "$cache/complete" ]; then
  echo "building a Debian root once, which takes a few minutes; it is kept in $cache" >&2
  rm -rf "$cache"
  mkdir -p "$cache"
  # shellcheck disable=SC2016 # mmdebstrap gives the hook its $1.
  mmdebstrap --quiet --variant=apt --include=systemd-sysv,dbus,ca-certificates,sudo,curl,awscli,perl \
    --skip=cleanup/apt/lists,cleanup/apt/cache \
    --customize-hook='chroot "$1" apt-get install -qq --download-only --no-install-recommends postgresql postgresql-client haproxy prometheus' \
    trixie "$cache/root" http://deb.debian.org/debian >&2
  echo 'Acquire::Retries "0";' >"$cache/root/etc/apt/apt.conf.d/offline"
  # Every machine would spend seconds on parsing the list of all the packages that it cannot get.
  chroot "$cache/root" sh -ec 'ls /var/cache/apt/archives | sed -n "s/_.*//p" | xargs apt-cache show >/tmp/cached
    mv /tmp/cached /var/lib/apt/lists/*_Packages && apt-cache gencaches' >&2
  touch "$cache/complete"
fi
echo "$cache/root"
