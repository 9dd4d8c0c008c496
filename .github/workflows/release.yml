# A tag builds a release, and keeps its files as an artifact of the run. Nothing is published until
# the repository has one of the variables that CONTRIBUTING.md describes.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: azure/setup-helm@v4
      - run: make release PYTHON=python TAG="$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: dist
          if-no-files-found: error

  pypi:
    if: vars.PUBLISH_TO_PYPI == 'true'
    needs: [ci, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: release
      - run: mkdir dist && mv raftq-*.whl "raftq-${GITHUB_REF_NAME#v}.tar.gz" dist
      - uses: pypa/gh-action-pypi-publish@release/v1

  registry:
    if: vars.PUBLISH_TO_REGISTRY != ''
    needs: [ci, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: release
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: release
      - uses: azure/setup-helm@v4
      - name: Push the image and the chart
        env:
          REGISTRY: ${{ vars.PUBLISH_TO_REGISTRY }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          version=${GITHUB_REF_NAME#v}
          login=(login "${REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin)
          docker "${login[@]}" <<<"$REGISTRY_PASSWORD"
          helm registry "${login[@]}" <<<"$REGISTRY_PASSWORD"
          docker load --input "raftq-$version-image.tar.gz"
          docker tag "raftq:$version" "$REGISTRY/raftq:$version"
          docker push "$REGISTRY/raftq:$version"
          helm push "raftq-$version.tgz" "oci://$REGISTRY/charts"
