# shellcheck shell=bash
# Decides which installed files may be replaced, and replaces them.

# Beside each file is the checksum of what this script has installed.
record_of() { echo "${1%/*}/.${1##*/}.sha256"; }
# shellcheck disable=SC2094
record() { (umask 077 && sha256sum <"$1" >"$(record_of "$1")"); }
is_recorded() { # is_recorded <installed file> [<other content>]
  sha256sum <"${2:-$1}" | cmp -s - "$(record_of "$1")"
}

# Installs standard input, or prints why it does not. `update` replaces only an unedited file, `renew` any file, and
# `hold` none. A program reads its certificate again when it changes, so each file is replaced at once.
place() { # place update|renew|hold <file> <mode> [<owner>]
  local file=$2 new=$2.from-init
  rm -f "$new"
  (umask 077 && cat >"$new")
  chmod "$3" "$new"
  [ -z "${4:-}" ] || chown "$4:" "$new"
  if [ ! -e "$file" ]; then
    mv --backup=numbered "$new" "$file"
  elif cmp -s "$new" "$file"; then
    rm "$new"
  elif [ "$1" != renew ] && is_recorded "$file" "$new"; then
    rm "$new"
    echo "kept $file: you have edited it, and this folder has nothing new for it"
    return
  elif [ "$1" = renew ] || { [ "$1" = update ] && is_recorded "$file"; }; then
    # Outdated secrets should not pile up.
    if [[ $file == *.toml ]] || ! is_recorded "$file"; then cp --force --preserve --backup=numbered "$file" "$file"; fi
    mv --force "$new" "$file"
  else
    echo "kept $file, so this folder's version is NOT in use: compare it with $new, copy what you want, and run this again"
    return
  fi
  record "$file"
}

# Writes as $writer, if that is set. The notes come last, where you see them.
put() {
  local note
  if [ -z "$writer" ]; then
    note=$(set -e; place "$@")
  else
    note=$(as "$writer" bash -euc "$(declare -f record_of record is_recorded place); place \"\$@\"" bash "$@")
  fi
  notes+=${note:+$note$'\n'}
}
notes='' writer=''
trap 'printf %s "$notes" >&2' EXIT

checksum() { sha256sum <"$1" | cut -c1-64; }
adopted() { echo "install/adopted/$(checksum "$1")"; }

# Whether replacing this file loses nothing: init has written it, or has adopted it.
is_ours() {
  [ ! -e "$1" ] || is_recorded "$1" || [ -e "$(adopted "$1")" ] ||
    { [ ! -e "$(record_of "$1")" ] && grep -qxF "$(checksum "$1")" install/known; }
}
if_ours() { if is_ours "$1"; then echo renew; else echo hold; fi; }

# The configuration that a service will have after this run.
effective() { if is_ours "/etc/holdfast/$1.toml"; then echo "$1.toml"; else echo "/etc/holdfast/$1.toml"; fi; }

# Prints `table.key value` for each key. It knows only the TOML that init writes and the usual edits,
# which is enough to find a path.
flatten() {
  local line table='' number=0
  while read -r line || [ -n "$line" ]; do
    if [[ $line =~ ^\[\[([^]]+)\]\] ]]; then
      table=${BASH_REMATCH[1]}.$((++number)).
    elif [[ $line =~ ^\[([^]]+)\] ]]; then
      table=${BASH_REMATCH[1]}.
    elif [[ $line =~ ^([^#=\ ]+)\ *=\ *(\"([^\"]*)\"|\'([^\']*)\'|([^#]*[^#[:space:]])) ]]; then
      echo "$table${BASH_REMATCH[1]} ${BASH_REMATCH[3]}${BASH_REMATCH[4]}${BASH_REMATCH[5]}"
    fi
  done <"$1"
}

setting() { flatten "$1" | sed -n "s/^$2 //p"; } # setting <file> <table.key>

# One line for each.
authorities() { tr -d '\r\n' <"$1" | grep -o 'BEGIN CERTIFICATE-----[^-]*' | sort; }
has_all_of() { cmp -s "$1" "$2" || [[ -e $1 && -z $(comm -13 <(authorities "$1") <(authorities "$2")) ]]; }
has_any_of() { [[ -e $1 && -n $(comm -12 <(authorities "$1") <(authorities "$2")) ]]; }

installed_rotations() { cat "$1/.rotations" 2>/dev/null || true; }
is_rotating() { # is_rotating <what> <installed folder>
  local all
  all=$(<install/rotations)
  [[ ${all#"$(installed_rotations "$2")"} == *"$1"* ]]
}
refuse_outdated() { # refuse_outdated <installed folder>
  [[ $(<install/rotations) == "$(installed_rotations "$1")"* ]] ||
    die "this folder would undo a rotation that $1/.rotations lists: run holdfast init again, and use its new folder"
  # Machines that are two steps apart refuse each other. A new machine can begin at any step.
  [[ -e $1/.rotations || -e $1/ca.pem ]] || return 0
  local steps
  steps=$(($(grep -cx authority install/rotations || true) - $(installed_rotations "$1" | grep -cx authority || true)))
  ((steps < 2)) || has_option --restart ||
    die "this folder is $steps steps of the CA's rotation ahead of $1, so payments can stop until every machine" \
      "has its new folder: install each step in turn, or pass --restart to accept that"
}

# Shows what put_program will change, and refuses what would do harm.
review_program() { # review_program <program> <folder>
  local file old=$2/$1.toml ca=$1/ca.pem
  [ -e "$old" ] || echo "will set up $old"
  refuse_outdated "$2/$1"
  if wants_pins "$1"; then review_pins "$2/$1/pins" "$1/pins"; fi
  [ ! -e "$2/$ca" ] || cmp -s "$ca" "$2/$ca" || review_authority "$@"
  if [ -e "$old" ] && is_ours "$old" && ! cmp -s "$old" "$1.toml"; then
    echo "will change $old:"
    if [ -e "$(adopted "$old")" ]; then
      old=$(adopted "$old")
      has_any_of "$(absolute "$(setting "$old" tls.ca)")" "$ca" ||
        die "$2/$1.toml trusts another CA: adopt the node again, with its own as --authority"
    fi
    compare_settings "$1" "$old" "$1.toml"
  fi
  for file in "$1.toml" "$1"/*; do
    if ! [ -e "$2/$file" ] || cmp -s "$file" "$2/$file" || [[ $file == *.key && -e ${file%.key}.pem ]]; then
      continue
    elif ! is_ours "$2/$file"; then
      echo "you have changed $2/$file"
    elif [ "$file" != "$1.toml" ]; then
      echo "will replace $2/$file"
    fi
  done
}

# Prints each difference, and adds those that may weaken a protection to $weaker.
compare_settings() { # compare_settings <program> <old file> <new file>
  local changes verdict change
  if ! changes=$(holdfast init --compare "$@"); then
    diff "$2" "$3" || true
    weaker+=("$1.toml: cannot review this change: install the package holdfast, in the version that made this folder")
    return
  fi
  while read -r verdict change; do
    [ -n "$verdict" ] || continue
    echo "  $change"
    if [[ $1.$change == signer.custody.* ]] && has_option --move-seed; then continue; fi
    [ "$verdict" = safe ] || weaker+=("$1.toml: $change")
  done <<<"$changes"
}

wants_pins() { grep -qsxF "pins = \"$1/pins\"" "$1.toml"; }

review_pins() { # review_pins <installed file> <this folder's copy from an earlier run>
  local new=pins.toml
  [ -s $new ] || new=$2
  if [ -e signer.toml ]; then
    return
  elif [[ ! -e $1 && ! -s $new ]]; then
    die "this folder needs the node's pinned keys: copy /etc/holdfast/pins.toml from a signer into it"
  elif [[ -e $1 && -e $new ]] && ! cmp -s "$new" "$1"; then
    weaker+=("$1: other keys")
  fi
}

review_authority() { # review_authority <program> <folder>
  local file ca=$1/ca.pem
  if [ "$(authorities "$ca")" = "$(authorities "$2/$ca")" ]; then
    # The authority's file only grows: by a line or more for each revoked certificate.
    (($(stat --format %s "$ca") + 20 > $(stat --dereference --format %s "$2/$ca"))) ||
      die "$2/$ca revokes more certificates than this folder's: run holdfast init again, and use its new folder"
  elif is_ours "$2/$ca"; then
    is_rotating authority "$2/$1" || weaker+=("$ca: another CA")
    for file in "$1"/*-*.pem; do
      is_ours "$2/$file" || has_all_of "$ca" "$2/$ca" || openssl verify -CAfile "$ca" "$2/$file" &>/dev/null ||
        die "openssl cannot verify your own $2/$file with the new CA: issue it again, or remove it"
    done
  fi
}

put_program() { # put_program <program> <folder> <configuration's mode> <other files' mode> [<their owner>]
  local file how ca=$1/ca.pem secret=update
  if wants_pins "$1" && [ -s pins.toml ]; then install -m 0644 pins.toml "$1/pins"; fi
  how=$(if_ours "$2/$ca")
  if [ -e "$2/$ca" ] && has_all_of "$ca" "$2/$ca"; then how=renew; fi
  put "$how" "$2/$ca" "${@:4}" <"$ca"
  put "$(if_ours "$2/$1.toml")" "$2/$1.toml" "$3" <"$1.toml"
  # A new password may belong to a new user or server, which the kept configuration does not name.
  [ ! -e "$2/$1.toml.from-init" ] || secret=hold
  for file in "$1"/*; do
    if [[ $file == *.key && -e ${file%.key}.pem ]]; then
      # A key and its certificate are replaced together, or not at all.
      how=$(if_ours "$2/${file%.key}.pem")
      has_all_of "$2/$ca" "$ca" || how=hold
      put "$how" "$2/$file" "${@:4}" <"$file"
      put "$how" "$2/${file%.key}.pem" "${@:4}" <"${file%.key}.pem"
    elif [[ $file == *postgres-ca && -e $2/$file ]] && is_rotating authority "$2/$1"; then
      # Also beside a kept configuration, which would otherwise lose its database at the next step.
      if has_all_of "$file" "$2/$file"; then how=renew; else how=update; fi
      put $how "$2/$file" "${@:4}" <"$file"
    elif [[ $file != *.pem ]]; then
      put $secret "$2/$file" "${@:4}" <"$file"
    fi
  done
  put renew "$2/$1/.rotations" 0600 <install/rotations
}
