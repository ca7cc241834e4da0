# shellcheck shell=bash
# shellcheck disable=SC2154 # Variables of scripts/release, which sources this.
# The Debian package, from the files in docker/deb, and its check.

# Debian's and OCI's name of an architecture.
other_name() { if [ "$1" = x86_64 ]; then echo amd64; else echo arm64; fi; }

deb_file() { echo "$artifacts/walpost_${version}_$(other_name "$1").deb"; }

maintainer() { echo "${DEBFULLNAME:-$(git log -1 --format=%an)} <${DEBEMAIL:-$(git log -1 --format=%ae)}>"; }

# deb_tree ARCH FOLDER
deb_tree() {
  local arch=$1 tree=$2 share=$2/usr/share doc=$2/usr/share/doc/walpost
  made "$(binary_folder "$arch")/walpost" binary
  install -D -t "$tree/usr/bin" "$(binary_folder "$arch")/walpost"
  install -D -m 644 -t "$tree/etc/walpost" docker/deb/walpost.toml
  install -D -m 644 -t "$tree/lib/systemd/system" docker/systemd/{walpost.service,walpost-audit.{service,timer}}
  install -D -m 644 docker/deb/sysusers "$tree/usr/lib/sysusers.d/walpost.conf"
  install -D -m 644 docker/deb/lintian-overrides "$share/lintian/overrides/walpost"
  install -D -m 644 -t "$share/walpost" docker/prometheus/walpost.rules.yml docker/grafana/walpost.json
  install -D -m 644 -t "$doc" docker/deb/copyright README.md CHANGELOG.md "$(binary_folder "$arch")/NOTICES.txt"
  printf 'walpost (%s) unstable; urgency=medium\n\n  * See CHANGELOG.md.gz.\n\n -- %s  %s\n' \
    "$(deb_version)" "$(maintainer)" "$(date -u -R -d "@$(epoch)")" > "$doc/changelog"
  mkdir -p "$share"/{bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d}
  run_binary "$arch" completions bash > "$share/bash-completion/completions/walpost"
  run_binary "$arch" completions zsh > "$share/zsh/vendor-completions/_walpost"
  run_binary "$arch" completions fish > "$share/fish/vendor_completions.d/walpost.fish"
  run_binary "$arch" man --dir "$share/man/man1"
  gzip -9n "$share"/man/man1/* "$doc"/{changelog,CHANGELOG.md,README.md,NOTICES.txt}
}

# 1.0.0-rc.1 must sort before 1.0.0.
deb_version() { echo "${version/-/\~}"; }

# deb_control ARCH FOLDER
deb_control() {
  local tree=$2
  install -D -t "$tree/DEBIAN" docker/deb/{postinst,prerm,postrm}
  echo /etc/walpost/walpost.toml > "$tree/DEBIAN/conffiles"
  (cd "$tree" && find lib usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum > DEBIAN/md5sums)
  {
    echo "Package: walpost"
    echo "Version: $(deb_version)"
    echo "Architecture: $(other_name "$1")"
    echo "Maintainer: $(maintainer)"
    echo "Installed-Size: $(du -sk --apparent-size --exclude DEBIAN "$tree" | cut -f 1)"
    cat docker/deb/control
  } > "$tree/DEBIAN/control"
}

step_deb() {
  local arch
  need_commands dpkg-deb:dpkg git:git
  for arch in "${architectures[@]}"; do
    deb_tree "$arch" "$work/deb-$arch"
    deb_control "$arch" "$work/deb-$arch"
    SOURCE_DATE_EPOCH=$(epoch) dpkg-deb --root-owner-group -Zxz --build "$work/deb-$arch" "$(deb_file "$arch")"
  done
}

bootstrap_debian() {
  mkdir "$1"
  mmdebstrap --quiet --mode=root --variant=essential --include=passwd,systemd --skip=chroot/mount bookworm "$1/debian.tar" < /dev/null
}

# What is in the chroot, without what dpkg and useradd keep for themselves.
debian_state() (
  cd "$1" || exit
  find . -path ./var/lib/dpkg -prune -o -path ./var/log -prune -o -not -name '*-' -print | LC_ALL=C sort
  cat etc/passwd etc/group
  cat var/lib/dpkg/statoverride 2> /dev/null || true
)

step_check_deb() {
  local arch
  need_root
  need_commands lintian:lintian
  for arch in "${architectures[@]}"; do
    made "$(deb_file "$arch")" deb
    lintian --allow-root --fail-on error "$(deb_file "$arch")"
    if [ "$arch" = "$(uname -m)" ]; then deb_life "$(deb_file "$arch")"; fi
  done
}

# deb_life FILE: from install to purge. No systemd runs in a chroot: the unit is analysed, and its command is run as its user.
deb_life() {
  local debian=$work/debian unit=/lib/systemd/system/walpost.service config=/etc/walpost/walpost.toml inside said start
  inside=(env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin "$(command -v chroot)")
  need_commands mmdebstrap:mmdebstrap systemd-analyze:systemd
  cached debian-12 "fetching a small Debian" bootstrap_debian
  mkdir "$debian"
  tar -xf "$(cache)/debian-12/debian.tar" -C "$debian"
  cp "$1" "$debian/walpost.deb"
  start_servers
  install -D -m 644 "$authority" "$debian/etc/ssl/certs/ca-certificates.crt"
  debian_state "$debian" > "$work/before"

  "${inside[@]}" "$debian" dpkg --install walpost.deb
  said=$("${inside[@]}" "$debian" stat -c '%a %U:%G' $config)
  [ "$said" = "640 root:walpost" ] || die "$config is $said"
  [ -z "$(find "$debian/etc/systemd" -name 'walpost*')" ] || die "the package enabled a unit"
  said=$(systemd-analyze verify --man=no --root="$debian" walpost.service walpost-audit.{service,timer} 2>&1) || die "systemd-analyze verify: $said"
  [ -z "$said" ] || die "systemd-analyze verify: $said"
  systemd-analyze security --offline=true --threshold=30 "$debian$unit" | tail -n 1
  systemd-analyze security --offline=true --threshold=30 "$debian${unit%.service}-audit.service" | tail -n 1
  # It reads the packaged configuration, and asks no server: 2 is "switched off" only if the file was accepted.
  said=$("${inside[@]}" "$debian" env WALPOST_HTTP__LISTEN='""' walpost --config $config status --live 2>&1) || true
  [[ $said == *"switched off"* ]] || die "the packaged $config is not accepted: $said"

  configure "$debian$config" lz4
  read -r -a start < <(sed -n 's/^ExecStart=\(.*\) run$/\1/p' "$debian$unit")
  publishes "the deb" "${inside[@]}" --userspec=walpost:walpost "$debian" "${start[@]}"

  cp "$debian$config" "$work/edited.toml"
  "${inside[@]}" "$debian" dpkg --install walpost.deb
  "${inside[@]}" --userspec=walpost:walpost "$debian" cmp - $config < "$work/edited.toml" || die "an upgrade changed $config"
  # The purge must remove this link.
  systemctl --quiet --root="$debian" enable walpost-audit.timer
  "${inside[@]}" "$debian" dpkg --remove walpost
  cmp "$work/edited.toml" "$debian$config" || die "removing the package changed $config"
  "${inside[@]}" "$debian" dpkg --purge walpost
  debian_state "$debian" | diff "$work/before" - || die "the purged package left this behind"
}
