# The system on which the workflows build and test, because xtask installs packages of Debian.
# The version of Rust is `rust-version` of Cargo.toml.
FROM docker.io/library/rust:1.100-bookworm
COPY --from=docker.io/mambaorg/micromamba:2 /bin/micromamba /usr/local/bin/micromamba
# The clone belongs to the runner's user, and the commands run as root.
RUN rustup component add clippy rustfmt rust-src \
    && apt-get update \
    && apt-get install -y --no-install-recommends python3-pip \
    && git config --system --add safe.directory /src
WORKDIR /src
