# shellcheck shell=bash
# Lays out the files of one package, for both its Debian package and its archive. Needs common.sh.
# shellcheck disable=SC2154

stage() { # stage <package> <folder of programs> <prefix, such as ROOT/usr>
  local name=$1 programs=$2 prefix=$3 service file
  install -D -m 644 -t "$prefix/share/doc/$name" "$repository"/LICENSE-{APACHE,MIT}
  case $name in
    holdfast-postgres) stage_with_readme postgres; return ;;
    holdfast-signer)
      stage_folder systemd/examples examples
      stage_with_readme pkcs11
      install -D -m 644 -t "$prefix/lib/systemd/system" "$repository"/deploy/systemd/holdfast-custody-check.{service,timer} ;;
    holdfast)
      stage_folder ../docs docs
      stage_with_readme monitoring
      rm "$prefix"/share/holdfast/monitoring/*_test.yml
      # The manual links to these pages, and to the files that its steps start from.
      for file in "$repository"/{{CHANGELOG,CONTRIBUTING,SECURITY}.md,{deploy/*,node,node/gateway,proto}/README.md} \
        "$repository"/deploy/{aws/*.{toml,yaml},{fronts,tor}/*,helm/{examples/*,holdfast/values.yaml}} \
        "$repository"/deploy/{monitoring/{{alerts,prometheus}.yml,grafana/*},systemd/examples/holdfast-signer.service.d/*}; do
        install -D -m 644 "$file" "$prefix/share/holdfast/${file#"$repository"/}"
      done
      install -D -m 644 -t "$prefix/lib/systemd/system" "$repository"/deploy/systemd/holdfast-export.{service,timer} ;;
  esac
  stage_program
  service=$(service_of "$name")
  install -D -m 644 -t "$prefix/lib/systemd/system" "$repository/deploy/systemd/$service.service"
  install -D -m 644 "$repository/deploy/systemd/$service.sysusers" "$prefix/lib/sysusers.d/$service.conf"
}

service_of() { if [ "$1" = holdfast ]; then echo holdfast-monitor; else echo "$1"; fi; } # service_of <package>

stage_folder() { # stage_folder <folder in deploy> <folder in share/holdfast>
  mkdir -p "$prefix/share/holdfast"
  cp -R "$repository/deploy/$1" "$prefix/share/holdfast/$2"
  chmod -R u=rwX,go=rX,a-s "$prefix/share/holdfast/$2"
}

# The copy lies one level higher than in the sources, so its README's links to the manual must change.
stage_with_readme() { # stage_with_readme <folder in deploy>
  stage_folder "$1" "$1"
  sed -i -E 's|]\(\.\./([a-z])|](../deploy/\1|g; s|]\(\.\./\.\./|](../|g' "$prefix/share/holdfast/$1/README.md"
}

stage_program() {
  local program=$prefix/bin/$name share=$prefix/share page
  install -D -m 755 "$programs/$name" "$program"
  LD_LIBRARY_PATH=$(debian_libraries) LD_BIND_NOW=1 "$program" --version >/dev/null ||
    die 65 "$name does not start with Debian's libraries: build it with Debian's compiler first on PATH"
  mkdir -p "$share"/{man/man1,bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d}
  "$program" completions bash >"$share/bash-completion/completions/$name"
  "$program" completions zsh >"$share/zsh/vendor-completions/_$name"
  "$program" completions fish >"$share/fish/vendor_completions.d/$name.fish"
  "$program" man --dir "$share/man/man1" >/dev/null
  if [ "$name" = holdfast ]; then
    # The pages of `holdfast signer` and of `holdfast-signer` have the same names, so the former get a section of their own.
    for page in "$share"/man/man1/holdfast-{front,node,signer}*.1; do
      [ -e "$page" ] || continue
      sed -E 's/^(\.TH [^ ]+) 1 /\1 1holdfast /' "$page" >"${page}holdfast"
      rm "$page"
    done
  fi
  gzip -9 --no-name "$share"/man/man1/*
}
