# shellcheck shell=bash
# A clean Debian machine for tests: a container that runs systemd, and has no network but its own loopback. Needs common.sh,
# and a scratch folder in $work.
# shellcheck disable=SC2154

need_containers() {
  [ "$EUID" -eq 0 ] || die 77 "this test starts a container: run it as root"
  local tools=(mmdebstrap systemd-container dpkg-dev procps iproute2 python3-venv)
  if [ "$(dpkg-query --show --showformat '${db:Status-Status}\n' "${tools[@]}" 2>&1 | sort -u)" != installed ]; then
    echo "installing the Debian packages ${tools[*]}" >&2
    apt-get update --quiet >&2
    DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends "${tools[@]}" >&2
  fi
}

create_machine() {
  local cache
  cache=$("$repository/deploy/release/test/debian.sh")
  machine=$work/machine
  mkdir "$machine"
  tar --extract --file "$cache" --directory "$machine" --numeric-owner --exclude './dev/*'
  echo 'deb [trusted=yes] file:/opt/mirror ./' >"$machine/etc/apt/sources.list"
  echo 'APT::Get::Assume-Yes "true"; APT::Install-Recommends "false"; quiet "2";' >"$machine/etc/apt/apt.conf.d/test"
  # mmdebstrap copies this machine's name.
  echo holdfast-test >"$machine/etc/hostname"
  echo '127.0.0.1 localhost holdfast-test' >"$machine/etc/hosts"
}

# A newer compiler than Debian's may have built it. Only bitcoind gets that one's libraries, so that no package can rely on them.
install_bitcoind() {
  local program folder=/usr/local/lib/bitcoind
  program=$("$repository/deploy/local/scripts/bitcoind.sh")
  install -D -m 755 "$program" "$machine$folder/bitcoind"
  ldd "$program" | awk '/libstdc\+\+|libgcc_s/ { print $3 }' | xargs --no-run-if-empty install -m 644 -t "$machine$folder"
  install -m 755 /dev/stdin "$machine/usr/local/bin/bitcoind" <<END
#!/bin/sh
LD_LIBRARY_PATH=$folder exec $folder/bitcoind "\$@"
END
}

boot_machine() { # boot_machine [<options of systemd-nspawn>]...
  local name=holdfast-test-$$-${machine##*/}
  local options=(--quiet --boot --directory "$machine" --machine "$name" --register=no --private-network "$@"
    --console=passive --link-journal=no --resolv-conf=off --timezone=off
    # What a real machine allows, and the signer needs: locked memory, and calls that nspawn's filter may not know.
    --rlimit=RLIMIT_MEMLOCK=64M --system-call-filter='@memlock landlock_create_ruleset landlock_add_rule landlock_restrict_self')
  if [ ! -d /run/systemd/system ]; then
    # Without a systemd that creates a control group for the container, we create one below ours.
    unified=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET) || die 69 "the test needs cgroup v2: mount it"
    cgroup=$(sed -n 's/^0:://p' /proc/self/cgroup)/$name
    mkdir "$unified$cgroup"
    options+=(--keep-unit)
  fi
  (
    [ -z "${cgroup:-}" ] || echo "$BASHPID" >"$unified$cgroup/cgroup.procs"
    SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 exec systemd-nspawn "${options[@]}" &>"$work/console"
  ) &
  nspawn=$!
  wait_for 'the container to start' has_started
  init=$(pgrep --parent "$nspawn" --exact systemd) ||
    die 69 "systemd-nspawn failed; it needs a machine that allows containers: $(<"$work/console")"
  wait_for 'the container to boot' inside systemctl is-active multi-user.target
  inside apt-get update
}

has_started() { pgrep --parent "$nspawn" --exact systemd || ! kill -0 "$nspawn"; }

inside() { # inside <command>...
  nsenter --target "$init" --all env --ignore-environment --chdir=/root HOME=/root LANG=C.UTF-8 \
    DEBIAN_FRONTEND=noninteractive PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$@"
}

stop_machine() {
  local tree
  if [ -n "${init:-}" ]; then kill -KILL "$init" || true; elif [ -n "${nspawn:-}" ]; then kill "$nspawn" || true; fi
  [ -z "${nspawn:-}" ] || wait "$nspawn" || true
  [ -n "${cgroup:-}" ] || return 0
  # Where cgroup v1 is mounted too, nspawn mirrors the group there.
  for tree in "$unified" /sys/fs/cgroup/systemd; do
    [ ! -d "$tree$cgroup" ] || find "$tree$cgroup" -depth -type d -delete
  done
}
