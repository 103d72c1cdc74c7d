# Publishes the manual on GitHub Pages, when a maintainer starts this workflow. In the settings of the
# repository, the source of Pages must be "GitHub Actions".
# actionlint accepts this workflow, but it has not run on GitHub yet.
name: Book

on:
  workflow_dispatch:

permissions: {}

concurrency:
  group: pages

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: .github/run-in-debian cargo xtask book
      - uses: actions/upload-pages-artifact@v4
        with:
          path: target/book/html

  # Only this job can publish, and it runs no code of the build.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - id: deployment
        uses: actions/deploy-pages@v4
