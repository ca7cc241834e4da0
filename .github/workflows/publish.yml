# When a maintainer publishes a release, copies its image and its chart to GitHub's registry. Nothing is built again, so
# users pull what release.yml has checked.
name: publish

on:
  release:
    types: [published]

permissions:
  contents: read

jobs:
  push:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
      TAG: ${{ github.event.release.tag_name }}
      REGISTRY: ghcr.io
    steps:
      - run: gh release download "$TAG"
      - name: Push the image and the chart
        run: |
          sha256sum --check SHA256SUMS
          version=${TAG#v}
          # A registry accepts only names in lower case.
          name=$REGISTRY/${GH_REPO,,}
          skopeo login --username "$GITHUB_ACTOR" --password-stdin "$REGISTRY" <<< "$GH_TOKEN"
          helm registry login --username "$GITHUB_ACTOR" --password-stdin "$REGISTRY" <<< "$GH_TOKEN"
          # The image first, so that no chart names an image that is missing.
          skopeo copy --all "oci-archive:walpost-$version-image.tar" "docker://$name:$version"
          helm push "walpost-$version.tgz" "oci://$name/charts"
