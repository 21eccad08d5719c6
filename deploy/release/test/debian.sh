#!/usr/bin/env bash
# Prints the path of a tar file with a clean Debian. Builds it once, in the user's cache directory. Needs root.
#
# Postgres, etcd, Patroni and Prometheus are missing, as on a new machine: apt and pip find them in /opt/mirror. Only the
# large libraries below them are installed already, because unpacking those on each machine would take minutes.
set -euo pipefail
umask 022
self=$(readlink -f "$0")
patroni=${self%/*}/../../postgres/patroni.txt

readonly INSTALLED=systemd,dbus,man-db,procps,curl,jq,sudo,iproute2,softhsm2,openssh-server
readonly OFFERED=(postgresql prometheus prometheus-alertmanager etcd-server etcd-client pgbackrest python3-venv)

main() {
  local suite cache
  # The programs need the C library of the release that built them.
  suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
  cache=${XDG_CACHE_HOME:-$HOME/.cache}/holdfast/debian-$suite-$(cat "$self" "$patroni" | sha256sum | cut -c1-12).tar
  if [ ! -e "$cache" ]; then
    echo "installing Debian $suite once, which takes a few minutes; it is kept as $cache" >&2
    mkdir -p "${cache%/*}"
    # shellcheck disable=SC2016
    SELF=$self mmdebstrap --variant=apt --format=tar --include=$INSTALLED --dpkgopt=force-unsafe-io \
      --customize-hook='"$SELF" "$1"' "$suite" "$cache.new" &>"$cache.log" || { tail "$cache.log" >&2; exit 69; }
    mv "$cache.new" "$cache"
  fi
  echo "$cache"
}

customize() { # customize <root>
  local package libraries
  rm -f "$1/var/lib/man-db/auto-update"
  mkdir "$1/opt/mirror"
  cd "$1/opt/mirror"
  APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get install -qq --download-only -o "Dir::Cache::Archives=$PWD" "${OFFERED[@]}"
  mapfile -t libraries < <(printf '%s\n' *.deb | grep -vE '^(postgresql|pgbackrest|etcd|prom|python3-venv)')
  chroot "$1" apt-get install --yes -o Dir::Cache::Archives=/opt/mirror "${libraries[@]%%_*}"
  rm "${libraries[@]}"
  for package in *.deb; do
    dpkg-deb --raw-extract "$package" unpacked
    dpkg-deb -Znone --build unpacked "$package"
    rm -r unpacked
  done
  dpkg-scanpackages . >Packages

  /usr/bin/python3 -m venv pip
  # Some packages come only as sources, and building those needs PyPI. Debian 12's pip fetches their build tools only on request.
  pip/bin/pip wheel --quiet --use-pep517 --requirement "$patroni"
  rm -r pip
  printf '[global]\nno-index = true\nfind-links = /opt/mirror\n' >"$1/etc/pip.conf"
  # A test with many machines can give most of them this Patroni, which setup.sh accepts as its own.
  chroot "$1" python3 -m venv /opt/mirror/patroni
  cp "$patroni" patroni/installed.txt
  # The caller's variables for pip would override pip.conf.
  env --ignore-environment "$(command -v chroot)" "$1" /opt/mirror/patroni/bin/pip install --quiet --requirement /opt/mirror/patroni/installed.txt
}

# mmdebstrap calls this script again, with the new root.
if [ $# -eq 0 ]; then main; else customize "$1"; fi
