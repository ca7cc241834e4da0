# shellcheck shell=bash
# shellcheck disable=SC2154 # Variables of scripts/release, which sources this.
# The artefacts that take a few commands each: archives, chart, crate, SBOM, checksums.

archive_name() { echo "walpost-$version-$1-linux"; }

# pack FOLDER NAME…: a tar on stdout, the same bytes whoever packs it.
pack() { tar --create --sort=name --mtime="@$(epoch)" --owner=0 --group=0 --numeric-owner --directory "$@"; }

step_archive() {
  local arch name from
  for arch in "${architectures[@]}"; do
    name=$(archive_name "$arch") from=$(binary_folder "$arch")
    made "$from/walpost" binary
    install -D -t "$work/$name" "$from/walpost"
    install -m 644 -t "$work/$name" "$from/NOTICES.txt" LICENSE README.md CHANGELOG.md
    pack "$work" "$name" | gzip -9n > "$artifacts/$name.tar.gz"
    # Unpacked over the other, it lands beside the binary, where a backtrace looks for it.
    cp "$from/walpost.debug" "$work/$name"
    pack "$work" "$name/walpost.debug" | gzip -n > "$artifacts/$name-debug.tar.gz"
  done
}

step_chart() {
  local chart=$artifacts/walpost-$version.tgz key
  need_conda helm kubernetes-helm 4
  for key in version appVersion; do
    grep -qxE "$key: \"?$version\"?" docker/helm/walpost/Chart.yaml || die "set $key in docker/helm/walpost/Chart.yaml to $version, as in Cargo.toml"
  done
  # The chart links to the alerts' rules.
  cp -rL docker/helm/walpost "$work/chart"
  find "$work/chart" -exec touch -d "@$(epoch)" {} +
  helm package "$work/chart" --destination "$artifacts"
  cat > "$work/values.yaml" << 'YAML'
image: {repository: walpost}
prometheusRule: {enabled: true}
audit: {enabled: true}
publishers:
  - name: orders
    config: |
      [[outbox]]
      table = "public.outbox"
YAML
  (cd "$work" && helm lint --strict --values values.yaml "$chart" && helm template check "$chart" --values values.yaml > chart.yaml)
  grep -qF "walpost:$version" "$work/chart.yaml" || die "the chart does not run the image of version $version"
  grep -qx "kind: CronJob" "$work/chart.yaml" || die "the chart schedules no audit"
}

# check-cargo compiles it.
step_crate() {
  cargo package --quiet --locked --no-verify --allow-dirty --target-dir "$work/crate"
  cp "$work/crate/package/walpost-$version.crate" "$artifacts"
}

step_sbom() {
  local arch options
  need_commands jq:jq
  for arch in "${architectures[@]}"; do
    options=(--locked --features static)
    run_binary "$arch" --version > "$work/version"
    # `cargo metadata` alone also names crates that only other features would need.
    cargo tree "${options[@]}" --target "$arch-unknown-linux-musl" --prefix none --edges normal,build > "$work/built"
    cargo tree "${options[@]}" --target "$arch-unknown-linux-musl" --prefix none --edges normal,no-proc-macro > "$work/linked"
    cargo metadata "${options[@]}" --format-version 1 |
      jq --from-file scripts/lib/release/sbom.jq --rawfile built "$work/built" --rawfile linked "$work/linked" \
        --rawfile version "$work/version" --rawfile lock Cargo.lock --arg arch "$arch" --argjson epoch "$(epoch)" \
        --arg rust "$(rustc --version | cut -d ' ' -f 2)" --arg sha256 "$(sha256sum < "$(binary_folder "$arch")/walpost" | cut -d ' ' -f 1)" \
        > "$artifacts/$(archive_name "$arch").cdx.json"
  done
}

step_checksums() (
  cd "$artifacts" || exit
  sha256sum walpost* > SHA256SUMS
)
