# `cargo metadata` as CycloneDX 1.5, with the C libraries that `walpost --version` names. The variables come from step_sbom.

# Lines of `cargo tree` as a set of "NAME vVERSION".
def crate_set: [split("\n")[] | select(. != "") | {key: (split(" ")[:2] | join(" ")), value: true}] | from_entries;
def crate_key: "\(.name) v\(.version)";
def purl: "pkg:cargo/\(.name)@\(.version | @uri)";

def library($name; $version; $licence): "pkg:generic/\($name | ascii_downcase)@\($version)" as $purl
  | {type: "library", "bom-ref": $purl, name: $name, version: $version, scope: "required", purl: $purl, licenses: [{expression: $licence}]};

{
  librdkafka: "BSD-2-Clause", OpenSSL: "Apache-2.0", curl: "curl", zlib: "Zlib", zstd: "BSD-3-Clause OR GPL-2.0-only",
  lz4: "BSD-2-Clause", jemalloc: "BSD-2-Clause", musl: "MIT"
} as $licences
| ([$version | split("\n")[1:][] | select(. != "" and (contains(":") | not)) | split(" ") | {key: .[0], value: .[1]}] | from_entries) as $versions
| if ($versions | keys) != ($licences | keys) then error("--version names \($versions | keys), sbom.jq knows \($licences | keys)") else . end
| ([$licences | keys[] | library(.; $versions[.]; $licences[.])] + [library("rust-std"; $rust; "MIT OR Apache-2.0")]) as $libraries
| ($built | crate_set) as $built
| ($linked | crate_set) as $linked
| ([$lock | scan("name = \"(.*)\"\nversion = \"(.*)\"\nsource = .*\nchecksum = \"(.*)\"") | {key: "\(.[0]) v\(.[1])", value: .[2]}] | from_entries) as $sums
| .resolve as $resolve
| [.packages[] | select($built[crate_key])] as $crates
| ($crates | map({key: .id, value: purl}) | from_entries) as $purls
| ($crates[] | select(.id == $resolve.root)) as $walpost
| {
  bomFormat: "CycloneDX",
  specVersion: "1.5",
  version: 1,
  metadata: {
    timestamp: ($epoch | todate),
    component: ($walpost | {
      type: "application", "bom-ref": purl, name, version, description, licenses: [{expression: .license}],
      hashes: [{alg: "SHA-256", content: $sha256}],
      properties: [{name: "cdx:rustc:sbom:target:triple", value: "\($arch)-unknown-linux-musl"}]
    })
  },
  components: ($libraries + [$crates[] | select(.id != $walpost.id) | {
    type: "library", "bom-ref": purl, name, version, purl: purl,
    # Build scripts and macros run at the build and are not in the binary.
    scope: (if $linked[crate_key] then "required" else "excluded" end),
    # Older crates write "MIT/Apache-2.0".
    licenses: [.license // empty | {expression: gsub(" */ *"; " OR ")}],
    hashes: [{alg: "SHA-256", content: $sums[crate_key]}]
  }]),
  dependencies: [$resolve.nodes[] | select($purls[.id]) | {
    ref: $purls[.id],
    dependsOn: ([.deps[] | select(any(.dep_kinds[]; .kind != "dev")) | $purls[.pkg] // empty]
      + if .id == $walpost.id then $libraries | map(.purl) else [] end)
  }]
}
